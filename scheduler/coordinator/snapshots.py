"""JSON-serializable snapshots of a job, for ``gradsum status`` and the live page."""

from __future__ import annotations

import heapq
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, cast

from gradsum.proto.control import NODE
from gradsum.proto.job_description import JobDescription, read_description
from gradsum.proto.releases import read_member_release
from gradsum.scheduler.coordinator.job import RunningJob
from gradsum.scheduler.coordinator.job_phases import JobPhases
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.waits import Stall, find_stalls
from gradsum.scheduler.coordinator.status.job_status import (
    JobStatus,
    MemberStatus,
    Shares,
    Wait,
)
from gradsum.scheduler.coordinator.status.network_traffic import (
    BYTE_COUNTERS,
    HOP_BYTES,
    RECEIVED,
    SENT,
    SHARD_COUNTERS,
)
from gradsum.scheduler.coordinator.status.progress import BY_HAND, BYPASSED, TRAINED
from gradsum.scheduler.plan.policy import SUM

SHOWN_NAMES: Final = 20  # tensors listed as not registered by all ranks
DETAILED: Final = 256  # maximum members for which all counters are included
_PROGRESS: Final = ("passed", TRAINED, BY_HAND, "waited", "deferred", BYPASSED)
BRIEF: Final = (*_PROGRESS, *SENT, *RECEIVED, NODE)
"""Counters included for jobs of any size: those of progress and bytes, and for nodes."""

MAX_WITH_PLAIN: Final = 2000
"""Maximum members for which ``BYTE_COUNTERS`` are included too. A status must fit one message."""
MAX_WITH_SHARDS: Final = 1500  # the same for ``SHARD_COUNTERS``
MAX_WITH_RELEASES: Final = 1000  # beyond, a worker has ``release`` only if not ``worker_release``

MAX_SCRIPT: Final = 100  # characters; a status has a row for each job
MAX_USER: Final = 32
MAX_HANG: Final = 400
MIN_HANG: Final = 5.0  # seconds after which a wait holds a job up, unless stall_warning is less
HANG_STEPS: Final = 3  # it must also outlast this many steps,
HANG_SECONDS: Final = 60.0  # or this time

SHOWN_TENSORS: Final = 100
SHOWN_GONE: Final = 64  # servers that are listed after they have left
_REPEATED: Final = re.compile(r"/[a-z]+\d+x\d+\.[023]$")  # further names of an all-reduce's size


def headline(phase: str, members: Membership) -> str:
    """Return a one-line summary of the job and of any members it is waiting for."""
    job = f"job {members.job!r}" if members.job else "no job"
    if not members.sealed:
        return f"{job}: waiting for {members.missing()}"
    workers = sum(member.present for member in members.workers.values())
    return f"{job} {phase}: {workers} workers, {len(members.servers)} servers"


def describe(
    config: Config, members: Membership, phases: JobPhases, now: float, detailed: int = DETAILED
) -> JobStatus:
    """Return a job's status: its members, plan, tensor table and pending operations.

    With more than ``detailed`` members, only their main counters are included.
    """
    job = phases.job
    origin = identify(members)
    weights = {server.number: server.weight for server in job.plans.current.servers} if job else {}
    served = {shard.number: shard.ranks for shard in job.plans.current.machines} if job else {}
    snapshot: JobStatus = {
        "state": phases.phase.value,
        "failure": phases.failure.message if phases.failure else "",
        "job": members.job,
        "script": origin.script,
        "user": origin.user,
        "workers": config.workers,
        "min_workers": config.min_workers,
        "servers_expected": config.servers,
        "members": [_worker(m, config, now) for _, m in sorted(members.workers.items())],
        "servers": [_server(m, weights, now) for _, m in sorted(members.servers.items())],
        "relays": [_relay(m, job, served, now) for _, m in sorted(members.relays.members.items())],
        "servers_gone": _servers_gone(members),
        "missing": "" if members.sealed else members.missing(),
        "epoch": 0,
        "step": min((members.workers[rank].trained for rank in members.active), default=None),
        "evicted": dict(members.evicted),
        "network": members.describe_network(),
        "shards": members.describe_shards(),
    }
    everyone = snapshot["members"] + snapshot["servers"] + snapshot["relays"]
    if len(everyone) > detailed:
        names = BRIEF if len(everyone) > MAX_WITH_PLAIN else (*BRIEF, *BYTE_COUNTERS)
        if len(everyone) <= MAX_WITH_SHARDS:
            names = (*names, *SHARD_COUNTERS, *HOP_BYTES)
        for entry in everyone:
            entry["info"] = _brief(entry["info"], names)
    if snapshot["members"]:
        snapshot["worker_release"] = snapshot["members"][0]["release"]
    if len(everyone) > MAX_WITH_RELEASES:
        for entry in snapshot["members"]:
            if entry["release"] == snapshot["worker_release"]:
                del entry["release"]
    snapshot["tunes"] = config.tune
    if job is None:
        return snapshot
    plan, table = job.plans.current, job.registry.table
    fences, tuning = job.plans.fences, job.plans.auto_replan.tuning
    training_ranks, fence = members.training_ranks, fences.current
    stalls = list_stalls(members)
    snapshot |= {
        "hang": find_hang(stalls, members, config),
        "epoch": plan.epoch,
        "draining": any(members.workers[rank].is_interrupted for rank in training_ranks),
        "slice_bytes": plan.slice_bytes,
        "pack_bytes": plan.pack_bytes,
        "deterministic": plan.deterministic,
        "tensors": len(table),
        "bytes": job.registry.nbytes,
        "packing": len(plan.packing),
        "shares": cast(Shares, job.plans.report_links().describe()),
        "tune": None if tuning is None else tuning.snapshot(),
        "fence": None
        if fence is None
        else {**fence._asdict(), "awaited": fences.awaited(training_ranks)},
        "gathers": job.gathers.waiting(training_ranks),
        "waits": [cast(Wait, stall.build_entry()) for stall in stalls],
        "unnamed": job.registry.unnamed(training_ranks, SHOWN_NAMES),
    }
    return snapshot


def identify(members: Membership) -> JobDescription:
    """Return a job's script and user, as its lowest rank has stated them."""
    if not members.workers:
        return JobDescription()
    described = read_description(members.workers[min(members.workers)].hello)
    script = described.script
    if len(script) > MAX_SCRIPT:
        script = "..." + script[3 - MAX_SCRIPT :]  # the file's name says most
    return JobDescription(script, described.user[:MAX_USER])


def list_stalls(members: Membership) -> list[Stall]:
    """Return the waits between a job's ranks, the longest first."""
    return find_stalls(members.workers[rank] for rank in sorted(members.training_ranks))


def find_hang(stalls: Sequence[Stall], members: Membership, config: Config) -> str:
    """Return a sentence about the wait that holds a job up, or "". Usual waits do not."""
    if not stalls:
        return ""
    step_time = max(members.workers[rank].step_time for rank in members.training_ranks)
    limit = max(min(config.stall_warning, MIN_HANG), min(HANG_STEPS * step_time, HANG_SECONDS))
    # A wait that names the missing ranks says more than a longer one that does not.
    for stall in sorted(stalls, key=lambda stall: not stall.missing):
        if stall.still >= limit:
            return stall.describe()[:MAX_HANG]
    return ""


def _servers_gone(members: Membership) -> list[int]:
    """Return the indices of the servers that have left the running job; they are not reused."""
    used = range(members.next_server_index if members.sealed else 0)
    return [index for index in used if index not in members.servers][-SHOWN_GONE:]


def _brief(info: dict[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    """Reduce a member's counters to those of ``names`` that hold one or two numbers."""
    return {name: info[name] for name in names if _numbers(info.get(name))}


def _numbers(value: Any) -> bool:
    parts = value if isinstance(value, tuple) else (value,)
    return len(parts) <= 2 and all(isinstance(part, int | float) for part in parts)


def _common(member: Member, now: float) -> MemberStatus:
    return {
        "host": member.hello.host,
        "site": member.hello.site,
        "machine": member.machine,
        "pid": member.hello.pid,
        "release": read_member_release(member.hello.pulse),
        "incarnation": member.incarnation,
        "state": member.state.value,
        "connected": member.closed is None,
        "age": round(now - member.heard, 3),
        "busy": member.busy,
        "epoch": member.epoch,
        "table": member.table,
        "info": member.counters,
    }


def _worker(member: Member, config: Config, now: float) -> MemberStatus:
    return {
        "rank": member.rank,
        "step": member.trained,
        "idle": member.idle,
        "step_time": member.step_time,
        "stalled": member.idle > config.stall_warning,
        "restart": member.hello.restart,
        "local": member.hello.local or "auto",
        **_common(member, now),
    }


def _relay(
    member: Member, job: RunningJob | None, served: Mapping[int, tuple[int, ...]], now: float
) -> MemberStatus:
    """Return a relay's status entry, including the ranks that it serves."""
    return {
        "index": member.rank,
        "address": member.hello.data,
        "ranks": list(served.get(member.rank, ())),
        "stands_by": job is not None and bool(job.plans.current.direct),
        **_common(member, now),
    }


def _server(member: Member, weights: Mapping[int, float], now: float) -> MemberStatus:
    return {
        "index": member.rank,
        "address": member.hello.data,
        "control": member.hello.control,
        "weight": weights.get(member.rank),
        **_common(member, now),
    }


class TensorList:
    """The largest tensors that a job sums, for the live page.

    Broadcasts are left out: most are copies of the weights that are sent once, at the start.
    All-reduces of one size rotate through several names, of which only the first is listed.

    The list is cached until the plan or table changes, since a job may have a million tensors.
    """

    def __init__(self) -> None:
        self._cache_key: tuple[Any, ...] = ()
        self._rows: list[dict[str, Any]] = []

    def get_rows(self, job: RunningJob | None) -> list[dict[str, Any]]:
        """Return one row per tensor, largest first.

        ``priority`` is 1 for the gradient that the next forward pass needs first, and None if the
        order is unknown.
        """
        if job is None:
            self._cache_key, self._rows = (), []
            return []
        plan, table, order = job.plans.current, job.registry.table, job.hook_reports.order
        cache_key = (plan.coordinator, plan.job, plan.epoch, len(table), len(order))
        if cache_key == self._cache_key:
            return self._rows
        places = {key: place for place, key in enumerate(reversed(order), 1)}
        packed = frozenset(plan.packing)
        sums = (entry for entry in enumerate(table.since(0)) if entry[1].policy.kind == SUM)
        sums = (entry for entry in sums if not _REPEATED.search(entry[1].name))
        largest = heapq.nlargest(
            SHOWN_TENSORS, sums, key=lambda entry: (entry[1].nbytes, -entry[0])
        )
        self._rows = [
            {
                "name": spec.name,
                "type": spec.describe(),
                "bytes": spec.nbytes,
                "slices": -(-spec.nbytes // plan.slice_bytes) or 1,
                "packed": key in packed and spec.nbytes < plan.pack_bytes,
                "priority": places.get(key),
            }
            for key, spec in largest
        ]
        self._cache_key = cache_key
        return self._rows
