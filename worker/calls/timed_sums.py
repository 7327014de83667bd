"""Runs and times the sums from which ``compression="auto"`` judges the links.

All ranks make the same calls and get the same timings, whether or not they take part in a sum.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial

import torch

from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.plan.levels import server_peers
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import KEY_STRIDE, TIMED_PREFIX, Table, TensorSpec
from gradsum.scheduler.transfer.link_rate import Load, TimeSum, Timing, count_load
from gradsum.scheduler.transfer.probe_meter import BUSY
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY

_log = logging.getLogger("gradsum.worker")


class TimedSums:
    """The sums among the ranks in ``machines``, which maps each to the ID of its machine.

    One rank stands for all that share a relay, since their copies would only load its processor.
    """

    def __init__(self, client: Client, machines: Mapping[int, str]) -> None:
        self._client = client
        self._session = client.session
        self._machines = machines
        self._loads: dict[tuple[int, int], Load] = {}  # by the tensor's key and the plan version
        plan, _ = self._session.read_plan()
        chosen = list_senders(plan, machines) if self._session.rank == min(machines) else None
        # Ranks may see different plans, so one of them chooses.
        self._senders = self._session.gather("auto: senders", chosen)[min(machines)]

    def time_sum(self, nbytes: int) -> Timing:
        """Time a sum of all senders."""
        return self._time([rank for ranks in self._senders for rank in ranks], "", nbytes)

    def list_echoes(self) -> list[TimeSum]:
        """Return for each machine or site a function that times a sum of one of its ranks."""
        return [partial(self._time, ranks[:1], f" from rank {ranks[0]}") for ranks in self._senders]

    def _time(self, ranks: Sequence[int], suffix: str, nbytes: int) -> Timing:
        session = self._session
        mine = None
        if session.rank in ranks:
            domain = () if len(ranks) == session.size else tuple(sorted(ranks))
            entry, tensor = prepare_sum(self._client, f"{nbytes}{suffix}", nbytes, domain)
            session.gather("auto: start", None)
            seconds, is_busy = self._measure(entry, tensor)
            load = tuple(self._find_load(entry.key, ranks)) if session.rank == ranks[0] else None
            mine = seconds, is_busy, load
        else:
            session.gather("auto: start", None)
        found = session.gather("auto: timing", mine)
        timing = Timing(
            max(found[rank][0] for rank in ranks),
            Load(*found[ranks[0]][2]),
            any(found[rank][1] for rank in ranks),
        )
        _log.debug("compression auto: sum of %d bytes%s: %s", nbytes, suffix, timing)
        return timing

    def _measure(self, entry: Entry, tensor: torch.Tensor) -> tuple[float, bool]:
        """Return the seconds of a sum, and whether the I/O thread may have limited it."""
        busy_before = self._session.read_busy_time()
        start = time.perf_counter()
        run_sum(self._client, entry, tensor)
        seconds = time.perf_counter() - start
        return seconds, self._session.read_busy_time() - busy_before >= BUSY * seconds

    def _find_load(self, key: int, ranks: Sequence[int]) -> Load:
        plan, table = self._session.read_plan()
        if (key, plan.epoch) not in self._loads:
            self._loads[key, plan.epoch] = find_load(plan, table, key, ranks, self._machines)
        return self._loads[key, plan.epoch]


def prepare_sum(
    client: Client, label: str, nbytes: int, ranks: tuple[int, ...] = ()
) -> tuple[Entry, torch.Tensor]:
    """Register and fill a tensor of integers other than zero, which condensing leaves as it is."""
    tensor = torch.ones(nbytes // 4, dtype=torch.int32, device="cpu")
    shape = tuple(tensor.shape)
    spec = TensorSpec(f"{TIMED_PREFIX}, {label}", "int32", "int32", shape, Policy(ranks=ranks))
    (entry,) = client.enter([spec])
    return entry, tensor


def run_sum(client: Client, entry: Entry, tensor: torch.Tensor) -> None:
    """Sum a tensor in place, ahead of all others, and wait for the result."""
    started = entry.sum(client.session, tensor, tensor, average=False, priority=HIGHEST_PRIORITY)
    started.handle.wait()


def list_senders(plan: PlanMessage, machines: Mapping[int, str]) -> list[list[int]]:
    """Return for each machine or site one rank of its relay, or all ranks if it has none."""
    places = _find_places(plan, machines)
    senders: dict[str, list[int]] = {}
    for ranks in _list_copies(plan, machines):
        senders.setdefault(places[machines[ranks[0]]], []).append(ranks[0])
    return list(senders.values())


def find_load(
    plan: PlanMessage, table: Table, key: int, ranks: Sequence[int], machines: Mapping[int, str]
) -> Load:
    """Return what a sum of ``ranks`` puts on the links between machines and sites."""
    places = _find_places(plan, machines)
    copies = _list_copies(plan, {rank: machines[rank] for rank in ranks})
    senders = Counter(places[machines[each[0]]] for each in copies)
    units = Plan.of(plan).layout(table).units
    slices = []
    while unit := units.get(key):  # one for each stripe of the relays
        for each in unit.slices:
            machine = plan.servers[each.server].machine
            slices.append((places.get(machine, machine), each.length))
        key += KEY_STRIDE
    return count_load(senders, slices, max(sum(info.weight > 0 for info in plan.servers), 1))


def _list_copies(plan: PlanMessage, machines: Mapping[int, str]) -> list[tuple[int, ...]]:
    """Group the ranks of ``machines`` by the copy in which they reach the servers."""
    groups = dict.fromkeys(peer.ranks for peer in server_peers(plan).values())
    present = (tuple(rank for rank in ranks if rank in machines) for ranks in groups)
    return [ranks for ranks in present if ranks]


def _find_places(plan: PlanMessage, machines: Mapping[int, str]) -> dict[str, str]:
    """Map each machine with workers to the first one of its site, or else to itself."""
    places = {machine: machine for machine in machines.values()}
    for ranks in _list_copies(plan, machines):
        if len(ranks) > 1:
            places.update({machines[rank]: machines[ranks[0]] for rank in ranks})
    return places
