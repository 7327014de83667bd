"""Summarizes which workers wait for which ranks, and where those ranks are.

A worker waits for a sum or in another call, which its heartbeats report, or in a gather or at a
fence, which the coordinator sees. A rank that itself waits is not to blame, so each wait is
followed to the end of its chain. Workers that wait for the same ranks share one entry, which keeps
the status short.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from gradsum.proto.hang_reports import SHORT_WAIT
from gradsum.ranges import named
from gradsum.scheduler.coordinator.members.member import Member, RankWait

SHOWN: Final = 20
"""Maximum entries in the status, longest wait first."""

MAX_PLACES: Final = 8
"""Maximum awaited ranks of one entry that are asked for their places."""

_MAX_DESCRIBED: Final = 3  # places in one sentence
_MAX_SEARCHES: Final = 64  # for the ends of chains, each of which may visit all ranks


@dataclass
class Stall:
    """Ranks that wait for the same ranks, and the longest of their waits.

    Attributes:
        missing: The ranks at the end of the chain. In a cycle, those that are awaited directly.
        awaited: The first of those workers, with the wait of each one that is in a cycle.
        still: The longest time in which one of the waiting ranks has transferred nothing.
    """

    missing: tuple[int, ...]
    awaited: list[tuple[Member, RankWait | None]]
    ranks: list[int]
    longest: RankWait
    still: float

    @property
    def has_place(self) -> bool:
        """Whether the place of an awaited rank is known."""
        return any(worker.place is not None for worker, _ in self.awaited)

    def describe(self, *, is_past: bool = False) -> str:
        """Return one sentence about the wait."""
        verb = "had" if is_past else "have" if len(self.ranks) > 1 else "has"
        waited = f"{_name_ranks(self.ranks)} {verb} waited {self.longest.seconds:.0f} s"
        if not self.missing:
            return f"{waited} in {self.longest.what}"
        return f"{waited} for {self.describe_awaited(is_past=is_past)}"

    def describe_awaited(self, *, is_past: bool = False) -> str:
        """Return text like "rank 2 on gpu3, which is in load_batch (ddp.py:4)"."""
        groups: dict[str, list[Member]] = {}
        for worker, wait in self.awaited:
            groups.setdefault(_describe_state(worker, wait), []).append(worker)
        shown = sorted(groups.items(), key=lambda group: not group[0])[:_MAX_DESCRIBED]
        parts = [_describe_group(workers, state, is_past) for state, workers in shown]
        if rest := set(self.missing) - {it.rank for _, workers in shown for it in workers}:
            parts.append(named("rank", rest))
        return ", and for ".join(parts)

    def build_entry(self) -> dict[str, Any]:
        """Return the entry for the status."""
        return {
            "missing": list(self.missing),
            "ranks": self.ranks,
            "seconds": round(self.longest.seconds, 3),
            "tensor": self.longest.tensor,
            "what": self.longest.what,
            "places": [
                {"rank": worker.rank, "host": worker.hello.host, **worker.place.script._asdict()}
                for worker, _ in self.awaited
                if worker.place is not None
            ],
            "text": self.describe(),
        }


def waits(members: Iterable[Member]) -> list[dict[str, Any]]:
    """Summarize the waits of a job's workers for the status, longest first.

    Each entry has the ``missing`` ranks and their known ``places``, the ``ranks`` that wait, the
    ``seconds`` waited, in ``what``, its ``tensor`` if it is a sum or else "", and all that as
    ``text``.
    """
    return [stall.build_entry() for stall in find_stalls(members)]


def find_stalls(members: Iterable[Member]) -> list[Stall]:
    """Return the waits of a job's workers, longest first."""
    workers = {member.rank: member for member in members}
    own = _list_own_waits(workers)
    ends: dict[tuple[int, ...], tuple[int, ...]] = {}
    stalls: dict[tuple[int, ...], Stall] = {}
    searches = 0
    for rank, wait in sorted(own.items(), key=lambda item: -item[1].seconds):
        if wait.missing not in ends and searches < _MAX_SEARCHES:
            searches += 1
            ends |= _follow_chains(wait.missing, own)
        if (missing := ends.get(wait.missing)) is None:
            continue
        if missing not in stalls:
            first = [it for it in missing[:MAX_PLACES] if it in workers]
            awaited = [(workers[it], own.get(it)) for it in first]
            stalls[missing] = Stall(missing, awaited, [], wait, 0.0)
        stall = stalls[missing]
        stall.ranks.append(rank)
        stall.still = max(stall.still, wait.still)
    for stall in stalls.values():
        stall.ranks.sort()
    return list(stalls.values())[:SHOWN]


def _list_own_waits(workers: Mapping[int, Member]) -> dict[int, RankWait]:
    """Return what each worker waits for. The last report of a silent one may be outdated."""
    heard = {rank: worker for rank, worker in workers.items() if not worker.is_silent}
    calls = {rank: it.call_wait for rank, it in heard.items() if it.call_wait is not None}
    inside: dict[str, set[int]] = {}
    for rank, each in calls.items():
        inside.setdefault(each.what, set()).add(rank)
    absent: dict[tuple[str, tuple[int, ...]], tuple[int, ...]] = {}
    own: dict[int, RankWait] = {}
    for rank, worker in heard.items():
        found = [] if worker.coordinator_wait is None else [worker.coordinator_wait]
        report = worker.report
        if report.waits is not None:
            seconds, tensor, missing = report.waits
            still = min(seconds, report.stalled)
            found.append(RankWait(seconds, still, f"the sum of {tensor!r}", missing, tensor))
        if report.awaits is not None:
            blocked = report.blocked
            found.append(RankWait(blocked, blocked, "the leader's call", (report.awaits,)))
        if (call := calls.get(rank)) is not None:
            key = call.what, call.ranks
            if not call.is_exact and key not in absent:
                absent[key] = tuple(sorted(set(call.ranks or workers) - inside[call.what]))
            if missing := call.ranks if call.is_exact else absent[key]:
                found.append(RankWait(call.seconds, call.seconds, call.what, missing))
        if found:
            own[rank] = max(found, key=lambda wait: (bool(wait.missing), wait.seconds))
    return own | _list_device_waits(workers, own)


def _list_device_waits(
    workers: Mapping[int, Member], own: Mapping[int, RankWait]
) -> dict[int, RankWait]:
    """Return the waits of ranks whose sums lack no other rank, for their neighbors instead.

    The GPU of such a rank waits in a collective for the ranks of its machine that do not wait.
    """
    stuck = [
        rank for rank, it in own.items() if it.missing in ((), (rank,)) and it.still >= SHORT_WAIT
    ]
    others: dict[str, list[int]] = {}
    for rank in sorted(workers.keys() - own.keys()) if stuck else ():
        others.setdefault(workers[rank].machine, []).append(rank)
    return {
        rank: own[rank]._replace(missing=tuple(others[workers[rank].machine]))
        for rank in stuck
        if workers[rank].machine in others
    }


def _follow_chains(
    missing: tuple[int, ...], own: Mapping[int, RankWait]
) -> dict[tuple[int, ...], tuple[int, ...]]:
    """Return the ranks at which the chains from ``missing`` end, under that key.

    If they end at one rank, so do all waits on the way, which are further keys.
    """
    visited = {missing}
    queue = [missing]
    ends: set[int] = set()
    vague: set[int] = set()  # these wait too, but no rank is known to be missing there
    while queue:
        for rank in queue.pop():
            wait = own.get(rank)
            if wait is None:
                ends.add(rank)
            elif not wait.missing:
                vague.add(rank)
            elif wait.missing not in visited:
                visited.add(wait.missing)
                queue.append(wait.missing)
    found = tuple(sorted(ends or vague)) or missing
    return dict.fromkeys(visited if len(ends) == 1 and not vague else [missing], found)


def _describe_state(worker: Member, wait: RankWait | None) -> str:
    """Return what follows "which is" for an awaited worker, or "" if nothing is known."""
    if worker.is_silent and worker.busy:
        return "silent, probably in a call that holds Python's interpreter lock"
    if worker.is_silent:
        return "silent"
    parts = [] if worker.place is None else [f"in {worker.place}"]
    if wait is not None:
        parts.append(f"also waiting, in {wait.what}")
    return " and ".join(parts)


def _describe_group(workers: list[Member], state: str, is_past: bool) -> str:
    hosts = " and ".join(dict.fromkeys(worker.hello.host[:64] for worker in workers))
    who = f"{_name_ranks([worker.rank for worker in workers])} on {hosts}"
    verbs = ("was", "were") if is_past else ("is", "are")
    return f"{who}, which {verbs[len(workers) > 1]} {state}" if state else who


def _name_ranks(ranks: Collection[int]) -> str:
    if len(ranks) == 2:
        return f"ranks {min(ranks)} and {max(ranks)}"
    return named("rank", ranks)


def list_sum_waits(members: Iterable[Member]) -> list[dict[str, Any]]:
    """Return the waits for sums as the workers report them, longest first. Evictions follow these.

    Each entry has the ``missing`` ranks, the ``tensor`` and the ``seconds`` waited.
    """
    found: dict[tuple[int, ...], dict[str, Any]] = {}
    for member in members:
        if member.report.waits is None:
            continue
        seconds, tensor, missing = member.report.waits
        entry = found.setdefault(missing, {"missing": list(missing), "seconds": 0.0})
        if seconds > entry["seconds"]:
            entry |= {"seconds": round(seconds, 3), "tensor": tensor}
    return sorted(found.values(), key=lambda entry: -entry["seconds"])[:SHOWN]


def extend_timeout(limit: float, workers: Iterable[Member]) -> float:
    """Return ``limit``, or the longest timeout of the workers' scripts if that is longer."""
    return max([limit, *(worker.report.timeout for worker in workers)])
