"""Handles the requests of a running job's workers.

- Handlers are idempotent: a retried request gets the original reply.
- A fatal error is stored in ``failure``, on which the core acts.
- When a rank exhausts its data or leaves, all operations waiting for it are checked again.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Set
from typing import Any

from gradsum.errors import GradsumError, MismatchError, UsageError
from gradsum.proto.codec import unpack
from gradsum.proto.control import (
    ChooseRoute,
    Enter,
    Failed,
    Fingerprints,
    Gather,
    Joined,
    Probed,
    Register,
    Registered,
    Waiting,
    WindowReport,
)
from gradsum.proto.limits import MAX_WAIT_NAME
from gradsum.proto.plans import IMMEDIATE, AtFence, Consumed, FenceAck, PlanMessage, Replan
from gradsum.scheduler.coordinator.changes.hook_reports import HookReports
from gradsum.scheduler.coordinator.changes.reconfiguration import Reconfiguration, admission_error
from gradsum.scheduler.coordinator.changes.registry import (
    Registry,
    Rejected,
    pages,
    relay_room,
    room,
)
from gradsum.scheduler.coordinator.changes.share_controller import ShareController
from gradsum.scheduler.coordinator.changes.slowest_link import SlowestLink
from gradsum.scheduler.coordinator.drift import DriftDetector
from gradsum.scheduler.coordinator.members import reopening
from gradsum.scheduler.coordinator.members.durable_state import DurableState, Named
from gradsum.scheduler.coordinator.members.gather import Gathers, Joins, failed
from gradsum.scheduler.coordinator.members.hang_watch import HangWatch
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.coordinator.members.preemption import StrandedSaves
from gradsum.scheduler.coordinator.members.reply_cache import ReplyCache
from gradsum.scheduler.coordinator.members.stop_notes import SAVE_STATUS
from gradsum.scheduler.coordinator.receipts import Receipts
from gradsum.scheduler.links import survey_query
from gradsum.scheduler.plan.running_values import FINDING, NOTICE, RECEIPT


class RunningJob:
    """The coordinator's state for a job that has started. ``plan`` is its initial plan."""

    def __init__(
        self,
        config: Config,
        plan: PlanMessage,
        members: Membership,
        outbox: Outbox,
        last_fence: int,
        shares: ShareController,
    ) -> None:
        self.failure: Failed | None = None
        self.is_held = False  # no fence may complete until all workers know of a stop (E20)
        self.last_step_fence = plan.fence  # the last one at which the ranks have changed plans
        self.registry = Registry(
            config.max_tensors,
            config.max_job_bytes,
            config.places,
            self._find_room,
            lambda: relay_room(relay.hello for relay in members.relays.members.values()),
            lambda: self.plans.proposal or self.plans.current,
            lambda fresh: self.plans.route.bypasses_relays(self.plans.current, fresh),
        )
        self.gathers = Gathers(self._fill_in)
        self.hangs = HangWatch(config, members, outbox)
        self._shares = shares
        self._slowest_link: SlowestLink | None = None  # while ranks wait for its rate
        self._rate: survey_query.SurveyRate | None = None  # while they are given it
        self._stranded_saves = StrandedSaves(members, self.gathers, config.heartbeat)
        self.joins = Joins()
        self.hook_reports = HookReports(self.registry.table)
        self.plans = Reconfiguration(
            config,
            plan,
            members,
            outbox,
            self.registry.table,
            self.hook_reports,
            last_fence,
            shares,
        )
        self.receipts = Receipts(members, outbox, lambda: self.has_lost_server)
        self.published = 0  # entries of the table that have been sent to all members
        self._held: list[tuple[int, Registered | Failed]] = []  # for ``publish_registrations``
        self._replies = ReplyCache()
        self._drift = DriftDetector()
        self._config = config
        self._members = members
        self._outbox = outbox
        self._handlers: dict[type[Any], Callable[[Member, Any], None]] = {
            Register: self._register,
            Gather: self._gather,
            WindowReport: self._hook_report,
            Fingerprints: self._compare_replicas,
            Joined: self._joined,
            FenceAck: self.plans.fence_ack,
            AtFence: self.plans.at_fence,
            Consumed: self.plans.consumed,
            Enter: self.plans.enter,
            ChooseRoute: self.plans.route.request,
        }

    def _find_room(self) -> int:
        """Return the capacity of the job's servers, without those that it may have to return."""
        servers = self._members.servers.values()
        borrowed = self._members.list_uncounted() if self._config.one_job else []
        indices = {server.rank for server in borrowed}
        return room(server.hello for server in servers if server.rank not in indices)

    def resume(self, durable: DurableState) -> None:
        """Restore the job after a coordinator restart.

        An open fence is abandoned, and retried requests get their original
        replies.
        """
        late = {seat.rank: seat.incarnation for seat in durable.seats.values() if seat.late}
        self.registry.restore(durable.named, durable.equal, late)
        self.published = len(self.registry.table)
        for named in durable.named:
            member = self._members.workers.get(named.rank)
            if member is not None and member.incarnation == named.incarnation:
                answer = Registered(named.req, named.keys)
                self._replies.keep(member.token, named.req, answer)
        for gathered in durable.answers.values():
            self.gathers.restore(*gathered)
        self.receipts.by_rank.update(durable.receipts)
        for taught in durable.taught.values():
            self.hook_reports.restore(*taught)
        if (request := durable.answers.get(reopening.REOPEN)) is not None:
            self._reopen(request.values)  # ranks that have their answer do not ask again
        for seat in () if self.plans.reopening else durable.seats.values():
            if seat.state == MemberState.EXHAUSTED.value:
                self.joins.add(seat.rank, 0)
        self.plans.resume(durable.fence)

    @property
    def left(self) -> set[int]:
        """The ranks that have left a fixed-size job, so that collectives needing them must fail.

        The set is empty for an elastic job, which continues without them.
        """
        return set() if self._config.elastic else self._members.left

    @property
    def has_lost_server(self) -> bool:
        """Whether slices have moved, or are about to, because a server was lost."""
        plan = self.plans.proposal or self.plans.current
        return bool(plan.lost) or self.plans.awaiting_server

    @property
    def survives(self) -> bool:
        """Whether the job can continue after a loss: it is elastic and still has ``min_workers``.

        Workers that have run out of data count too.
        """
        here = self._members.ranks(*PARTICIPATING)
        return self._config.elastic and len(here) >= self._config.min_workers

    def handle(self, member: Member, message: Any) -> bool:
        """Dispatch a worker's message. Return False if there is no handler for it."""
        handler = self._handlers.get(type(message))
        if handler is None or not member.is_worker:
            return False
        handler(member, message)
        return True

    def fail(self, error: GradsumError) -> None:
        """Record a fatal error for the job, unless one is recorded already.

        The ``tensor`` field is cleared, because ``Failed`` with a tensor and req 0 would fail only
        that tensor.
        """
        if self.failure is None:
            self.failure = failed(0, error)._replace(tensor="")

    def advance(self, now: float) -> None:
        """Issue due stall warnings, advance plan changes, and fail if no server arrived in time."""
        active, limit = self._members.active, self._config.stall_warning
        for rank, reply in self._stranded_saves.release(now):
            self._outbox.worker(rank, reply)
        for ranks, text in self.gathers.stalled(active, now, limit):
            for rank in ranks:
                self._outbox.worker(rank, Waiting(text))
        self._answer_rate(now)
        error = self.plans.overdue(now)
        if error is not None:
            self.fail(error)
        if self.failure is None and not self.is_held and self.plans.advance(now):
            self._recheck_pending()
        plan = self.plans.proposal or self.plans.current
        if plan.step != IMMEDIATE:
            self.last_step_fence = plan.fence

    def watch_hangs(self, now: float) -> None:
        """Find out which ranks the job waits for, and where they are."""
        ranks, fences = self._members.training_ranks, self.plans.fences
        meetings: dict[Hashable, tuple[str, Set[int]]] = {}
        for key, missing in self.gathers.list_incomplete(ranks).items():
            meetings[key] = f"the gather {key[0][:MAX_WAIT_NAME]!r}", missing
        if fences.current is not None and (awaited := fences.awaited(ranks)):
            meetings[fences.current.number] = "a plan change", set(awaited)
        self.hangs.update(meetings, now)

    def record_probe(self, member: Member, message: Probed) -> None:
        """Take the result of a probe, if it has run for ``compression="auto"``."""
        if self._slowest_link is not None:
            self._slowest_link.record(member, message)

    def _fill_in(self, tag: str, values: dict[int, bytes]) -> dict[int, bytes] | None:
        """Keep the ranks that have asked for the rate of their links waiting until it is known."""
        if tag != survey_query.TAG:
            return values
        if self._rate is not None:
            return survey_query.fill_in(values, self._rate)
        if self._slowest_link is None:
            timeout = self._config.stall_timeout
            self._slowest_link = SlowestLink(self._members, self._outbox, self._shares, timeout)
        return None

    def _answer_rate(self, now: float) -> None:
        if self._slowest_link is None:
            return
        self._rate = self._slowest_link.advance(self.plans.current, now)
        if self._rate is not None:
            self._recheck_pending()
            self._slowest_link = None
            self._rate = None

    def departed(self, rank: int) -> None:
        """Fail the operations that are waiting for ``rank``, which has left a non-elastic job."""
        self.plans.abandon(f"rank {rank} has left", "info")
        self._recheck_pending()

    def evict(self, rank: int) -> None:
        """Remove ``rank`` from the plan and complete the operations that only it was blocking."""
        self.plans.evict(rank)
        self._recheck_pending()

    def replan(self, sender: bytes, message: Replan) -> Registered | Failed:
        """Queue a change of slice size or packing, and return the reply to the request."""
        known: Registered | Failed | None = self._replies.get(sender, message.req)
        if known is None:
            error = self.plans.replan(message)
            known = failed(message.req, error) if error else Registered(message.req, ())
            self._replies.keep(sender, message.req, known)
        return known

    def preview_registration(self, member: Member, message: Register) -> Named | None:
        """Return the journal record for a registration, or None for a duplicate or rejected one."""
        if self._replies.get(member.token, message.req) is not None or self._admission_error(
            member
        ):
            return None
        return self.registry.preview_registration(member, message)

    def _admission_error(self, member: Member) -> UsageError | None:
        """Return the error for a late worker that this job cannot admit, or None."""
        return (
            admission_error(self.registry.table, ())
            if member.state is MemberState.JOINING
            else None
        )

    def _register(self, member: Member, message: Register) -> None:
        known = self._replies.get(member.token, message.req)
        if known is not None:
            self._held.append((member.rank, known))
            return
        if error := self._admission_error(member):
            self._outbox.worker(member.rank, failed(message.req, error))
            return
        had_running_value = bool(self.registry.table.running)
        result = self.registry.register(
            member.rank, message.group, message.specs, message.last, message.pool
        )
        if self.registry.table.running and not had_running_value:
            self.receipts.add(self.left, b"")  # these ranks have pushed nothing
        if isinstance(result, Rejected):
            answer: Registered | Failed = failed(message.req, result.error)
            self._held += [(rank, failed(0, result.error)) for rank in result.others]
        else:
            answer = Registered(message.req, result.keys)
        self._held.append((member.rank, self._replies.keep(member.token, message.req, answer)))
        self._check_groups()

    def publish_registrations(self) -> None:
        """Send the new entries of the table to all members, and then the replies to Register."""
        if not self._held:
            return
        for page in pages(self.registry.table, self.published):
            self._outbox.servers(page)
            self._outbox.workers(page)
        for rank, reply in self._held:
            self._outbox.worker(rank, reply)
        self.published, self._held = len(self.registry.table), []

    def _gather(self, member: Member, message: Gather) -> None:
        if message.turn == NOTICE:
            if message.tag in (RECEIPT, FINDING) and self.registry.table.running:
                self.receipts.receive(member, message)
            elif message.tag == SAVE_STATUS:
                member.info[SAVE_STATUS] = unpack(message.value)
            return
        key = message.tag, message.turn
        reopens = message.tag == reopening.REOPEN and key not in self.gathers.answers
        for rank, reply in self.gathers.add(member.rank, message, self._members.active, self.left):
            self._outbox.worker(rank, reply)
        if reopens:
            self.joins.close(member.rank, message.req)
            if key in self.gathers.answers:
                self._reopen(self.gathers.answers[key])

    def _reopen(self, requests: dict[int, bytes]) -> None:
        """Let the ranks sum again if all have called ``join()`` and can continue (E7)."""
        table = self.registry.table
        if not (self._members.training_ranks or self._config.elastic or table.running):
            start = reopening.merge(requests.values(), len(table))
            if start is not None and start.fence >= self.plans.current.fence:
                self.plans.reopening = start

    def _hook_report(self, member: Member, message: WindowReport) -> None:
        if not self.hook_reports.knows(message):
            self._outbox.reject_message(
                member.peer, f"window report of rank {member.rank} with unknown keys"
            )
            return
        done = self.hook_reports.add(member.rank, message)
        if done is not None:
            self._outbox.worker(member.rank, done)
        self._merge_hook_reports()

    def _compare_replicas(self, member: Member, message: Fingerprints) -> None:
        drift = self._drift.compare(member.rank, message)
        if drift is None:
            return
        if drift.fatal:
            self._outbox.workers(drift)
            self.fail(MismatchError(drift.message, hint=drift.hint))
        else:  # at the end of a job, the lowest ranks may have left
            self._outbox.worker(min(self._members.ranks(*PARTICIPATING) | {member.rank}), drift)

    def _joined(self, member: Member, message: Joined) -> None:
        if self.joins.is_stale(member.rank, message.req):
            return
        if member.state is MemberState.ACTIVE:
            self._members.set_state(member, MemberState.EXHAUSTED)
            self._outbox.log("info", f"rank {member.rank} has no more data")
        self.joins.add(member.rank, message.req)
        self._recheck_pending()

    def _recheck_pending(self) -> None:
        for rank, reply in self.gathers.complete_pending(self._members.active, self.left):
            self._outbox.worker(rank, reply)
        for rank, answer in self.joins.complete_pending(self._members.training_ranks):
            self._outbox.worker(rank, answer)
        self._check_groups()
        self._merge_hook_reports()

    def _check_groups(self) -> None:
        error = self.registry.groups.compare(self._members.active)
        if error is not None:
            self.fail(error)

    def _merge_hook_reports(self) -> None:
        for result in self.hook_reports.merge_complete(self._members.active):
            if isinstance(result, MismatchError):
                self.fail(result)
                return
            self._outbox.workers(result)
            self.plans.pack()
