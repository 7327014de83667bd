"""Adapts the slice size to measured bandwidth and CPU load.

- Every change is a planned epoch. None is requested while another is pending.
- The slice size adapts once all ranks can reach a fence and have measured their bandwidth. It is
  larger in CPU-bound jobs.
- Once the tuner has started, only the tuner changes the slice size.
"""

from __future__ import annotations

from collections.abc import Callable

from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.changes.fence import Change, Fences
from gradsum.scheduler.coordinator.changes.tuner_driver import TunerDriver
from gradsum.scheduler.coordinator.members.events import SaveTuning
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.links.link_report import LinkReport
from gradsum.scheduler.plan.table import Table
from gradsum.scheduler.tuning.slice_controller import SliceController
from gradsum.scheduler.tuning.tune_record import digest_tensors, fingerprint


class AutoReplan:
    """Requests plan changes when measured bandwidth or CPU load favors different settings."""

    def __init__(
        self,
        config: Config,
        plan: PlanMessage,
        members: Membership,
        fences: Fences,
        table: Table,
        outbox: Outbox,
        report_links: Callable[[], LinkReport],
    ) -> None:
        self.tuning = TunerDriver(config.learnt, plan) if config.tune else None
        self._config = config
        self._members = members
        self._fences = fences
        self._table = table
        self._outbox = outbox
        self._slices = SliceController()
        self._report_links = report_links
        self._probed_epoch = -1
        self._probed_rate = 0.0
        self._digest = b""
        self._digested = 0  # the entries of the table that ``_digest`` covers

    def advance(self, plan: PlanMessage, workers: list[Member], now: float) -> None:
        """Request any worthwhile plan change. ``workers`` are those that are still training."""
        senders = self._members.relays.senders(plan, workers)
        reachable = self._fences.stepless or all(worker.step for worker in workers)
        if reachable and self._measured(senders):
            is_whole = len(workers) == len(plan.members)  # no rank has finished
            if is_whole and (self.tuning is None or not self.tuning.begun):
                self._reslice(plan, senders, now)
        if self.tuning is not None:
            self._tune(self.tuning, plan, workers, senders, now)

    def on_plan_adopted(self, plan: PlanMessage) -> None:
        """Notify the tuner that a new plan is active."""
        if self.tuning is not None:
            self.tuning.on_plan_adopted(plan)

    def on_fence_abandoned(self) -> None:
        """Notify the tuner that the pending plan change was abandoned."""
        if self.tuning is not None and self._fences.abandoned is not None:
            self.tuning.on_fence_abandoned(self._fences.abandoned.step)

    def _measured(self, senders: list[Member]) -> bool:
        """Return whether the job spans machines and all senders have measured their bandwidth."""
        # Rounding can depend on the slices, so a small deterministic job keeps its first ones.
        rates = (each.uplink if self._config.deterministic else each.send_rate for each in senders)
        return not self._members.one_machine and all(rates)

    def _reslice(self, plan: PlanMessage, senders: list[Member], now: float) -> None:
        if not self._config.auto_slices or self._fences.busy:
            return
        slices, known = self._slices, self._members.servers
        servers = [known[it.number] for it in plan.servers if it.weight and it.number in known]
        nbytes, has_sites = self._table.nbytes, any(shard.machine for shard in plan.machines)
        places = [sender.site if has_sites else sender.machine for sender in senders]
        if plan.epoch != self._probed_epoch and not self._config.deterministic:
            self._probed_epoch = plan.epoch  # links are probed between plans
            self._probed_rate = self._report_links().find_slowest_rate()
        pushed = self._table.count_bytes_per_rank(len(plan.members))
        if plan.machines:  # the shards of a relay divide its bytes
            pushed = nbytes * len({sender.machine for sender in senders}) / len(senders)
        size = slices.propose_size(
            senders,
            servers,
            plan.slice_bytes,
            nbytes,
            now,
            places,
            has_sites,
            self._probed_rate,
            pushed,
        )
        if size is not None:
            self._outbox.log(
                "info",
                f"switching to slices of {size} bytes for links of {slices.rate:.3g} B/s",
            )
            self._fences.request(Change(slice_bytes=size))

    def _tune(
        self,
        tuning: TunerDriver,
        plan: PlanMessage,
        workers: list[Member],
        senders: list[Member],
        now: float,
    ) -> None:
        """Pass the latest step time to the autotuner, and queue any plan change it proposes."""
        took = tuning.sample({w.rank: w.pace for w in workers}, busy=self._fences.busy)
        if took is None:
            return
        measured = self._members.one_machine or all(speaker.send_rate for speaker in senders)
        if self._digested != len(self._table):
            self._digested = len(self._table)
            self._digest = digest_tensors(self._table)
        name = fingerprint(self._digest, len(senders), len(plan.servers))
        ready = measured or not self._config.auto_slices
        change = tuning.propose(took, now, name, ready=ready)
        if change is not None:
            slices = f"slices of {change.slice_bytes} bytes, {change.window} in flight"
            packed = f"buffers of {change.pack_bytes} bytes"
            self._outbox.log("info", f"tuning: {slices}, {packed}")
            self._fences.request(change)
        record = tuning.take_result(name)
        if record is not None:
            self._outbox.add(SaveTuning(record))
