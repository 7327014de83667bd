"""Admission control: assigns a rank or index to a registering process, or refuses it.

- A refusal names the cause and the remedy and, for a taken rank, the process that holds it.
- None defers the decision: the rank's holder may be dead, or the previous job may be ending.
- A conflict first yields a ``DelayedRefusal``, as a killed process's disconnect may arrive a few
  milliseconds after its replacement's Hello.
- A running elastic job admits workers to free ranks. A worker without a rank gets any of them.
- All workers that start a job have the same run ID, or none. A worker with a different run ID never
  joins it; one without may join a running elastic job.
- Only the key that has started a job may join it, or another key of the same user (E19).
- A worker restarted after its job has ended is told to leave, and does not start a new job.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto.address import parse_address
from gradsum.proto.codec import unpack
from gradsum.proto.control import (
    CONTROL,
    ORIGIN,
    OWN_JOB,
    EndingReport,
    Hello,
    Left,
    ListTableServers,
    Meet,
    Refusal,
    Restarting,
    StatusQuery,
    StopJob,
    TableServerReport,
)
from gradsum.proto.job_description import read_description
from gradsum.proto.key_ids import read_user
from gradsum.proto.limits import PROTOCOL, UPGRADE
from gradsum.proto.plans import MAX_RELAY_SHARDS, Replan
from gradsum.scheduler.coordinator.members.member import (
    PARTICIPATING,
    RELAY,
    SERVER,
    WORKER,
    Member,
    MemberState,
)
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.nodes import find_node_size, find_place_in_node
from gradsum.scheduler.coordinator.members.sites import (
    NAMES_HINT,
    find_name_conflict,
    list_site_members,
)

OWN_RANK: Final = "every process its own RANK"
IN_ALL: Final = "processes in all"
"""Fragments of hints, which workers replace with the options that the user actually set."""

OTHER_SIZE: Final = "the coordinator expects"
"""The fragment by which workers recognize the refusal of their world size."""

CHILD_HINT: Final = (
    "that process started this one, and only one of the two may join; to run standalone, "
    "for example for evaluation, start this one with GRADSUM_COORDINATOR= GRADSUM_RANK=0 "
    "GRADSUM_WORLD_SIZE=1"
)

AWAITS_LEASE: Final = "; waiting to see whether a worker is lost"
"""The end of the message to a worker that a running elastic job refuses unless it loses one."""

MAX_TEXT: Final = 512  # maximum length of a string in Hello, which is forwarded to other members

_AUTO: Final = "auto (the default)"


class DelayedRefusal(NamedTuple):
    """A decision to reject a process that conflicts with a member, but only after one heartbeat.

    The delay gives time to detect that the member is dead and is being replaced.

    With ``waits``, the process instead waits until the conflict is gone. ``holders`` are the
    workers of a running elastic job whose rank it could take. A lost machine closes no connection,
    so the delay lasts until each of them has been heard again, or its lease has expired.
    """

    refusal: Refusal
    waits: bool = False
    holders: tuple[Member, ...] = ()


Decision = int | Refusal | DelayedRefusal | Left | None


def decode(data: bytes | memoryview) -> Any:
    """Decode a control message, or raise ProtocolError.

    A registration request (Hello) of another protocol version may have a different layout. Only its
    version is kept, plus host and pid for the log if they are at their usual positions.
    """
    value = unpack(data)
    if isinstance(value, tuple) and len(value) > 1 and value[0] == "Hello":
        version = value[1]
        if type(version) is int and version != PROTOCOL:
            host, pid = value[6:8] if tuple(map(type, value[6:8])) == (str, int) else ("", 0)
            return Hello(version, "process", "", None, None, host, pid, 0, "", "", b"")
    return CONTROL.build(value)


def require_role(role: str, message: Any, *, several: bool = False) -> None:
    """Raise ProtocolError if a key of ``role`` is not authorized to send ``message``.

    In a multi-job service (``several``), status queries also require the admin key, except that
    for ``ORIGIN``, whose reply names no job, and a launcher's for its own job.
    """
    own = {Hello: getattr(message, "role", role), Replan: "admin", StopJob: "admin"}
    own |= {Restarting: WORKER, Meet: WORKER, EndingReport: WORKER}
    own |= {TableServerReport: SERVER, ListTableServers: role if role == "admin" else WORKER}
    if several and isinstance(message, StatusQuery) and message.job != ORIGIN:
        own[StatusQuery] = WORKER if message.job.startswith(OWN_JOB) else "admin"
    wanted = own.get(type(message), role)
    if wanted == RELAY:  # it is started with the workers, by their launcher
        wanted = WORKER
    if role != wanted and getattr(message, "protocol", PROTOCOL) == PROTOCOL:
        raise ProtocolError(
            f"{type(message).__name__} requires the {wanted} key, but was sent with the {role} key"
        )


def decide_admission(members: Membership, hello: Hello) -> Decision:
    """Return the rank or index for a new process, a refusal, or None to decide later."""
    wrong = refuse_malformed(hello)
    if wrong is not None:
        return wrong
    if old := members.outdated:  # they may finish their job, but cannot exchange data with this one
        text = f"{old[0].title} speaks protocol version {old[0].hello.protocol}"
        running = any(member.is_worker and member.closed is None for member in old)
        refusal = Refusal(f"{text}, this process {PROTOCOL}", UPGRADE)
        return DelayedRefusal(refusal, waits=not (running and hello.role == WORKER))
    if hello.role == RELAY:
        return _admit_relay(members, hello)
    return members.next_server_index if hello.role == SERVER else _admit_worker(members, hello)


def _admit_relay(members: Membership, hello: Hello) -> Decision:
    """Return the number for a new relay shard, or refuse or defer it if that is taken.

    Each launcher on a machine starts a relay. The extra ones stand by until the first exits, and
    after their launcher's job until another one begins.
    """
    if hello.launcher in members.over and not members.workers:
        return None
    for other in members.relays.members.values():
        there, same = other.hello, other.machine == (hello.machine or hello.host)
        if same and other.closed is None and (there.world or 1) != (hello.world or 1):
            text = f"{there.host} has a relay already, pid {there.pid}, with --shards "
            hint = "give all relay processes of a machine the same number of shards"
            return DelayedRefusal(Refusal(f"{text}{there.world or 1}", hint), bool(hello.launcher))
    number = members.relays.number(hello)
    holder = members.relays.members.get(number)
    if holder is None:
        return number
    there = holder.hello
    text = f"{there.host} has a relay already, pid {there.pid}"
    refusal = Refusal(text, "one relay serves all workers of a machine: stop one of the two")
    return DelayedRefusal(refusal, bool(hello.launcher)) if holder.closed is None else None


def refuse_protocol(protocol: int) -> Refusal | None:
    """Return the refusal of a process that speaks another protocol."""
    if protocol == PROTOCOL:
        return None
    text = f"this process speaks protocol version {protocol}, the coordinator {PROTOCOL}"
    return Refusal(text, UPGRADE)


def refuse_malformed(hello: Hello) -> Refusal | None:
    """Return a refusal if a registration request (Hello) has the wrong protocol version or
    invalid fields, else None.
    """
    if refusal := refuse_protocol(hello.protocol):
        return refusal
    if hello.role not in (SERVER, WORKER, RELAY):
        return Refusal(f"unknown role {hello.role[:40]!r}", "roles are worker, server and relay")
    shard, shards = hello.rank or 0, hello.world or 1
    if hello.role == RELAY and not 0 <= shard < shards <= MAX_RELAY_SHARDS:
        hint = f"a relay has up to {MAX_RELAY_SHARDS} shards, numbered from 0"
        return Refusal(f"relay shard {shard} of {shards} is out of range", hint)
    texts = (
        hello.job,
        hello.host,
        hello.data,
        hello.control,
        hello.token,
        hello.launcher,
        hello.machine,
        hello.pulse,
        hello.local,
        hello.run,
        hello.site,
    )
    if max(map(len, texts)) > MAX_TEXT:
        return Refusal(f"a field of Hello is longer than {MAX_TEXT}", "use shorter names")
    try:
        if hello.role == WORKER:
            read_description(hello)
        else:
            parse_address(hello.data, "the server's address")
            parse_address(hello.control, "the server's address")
    except (ConfigError, ProtocolError) as error:
        return Refusal(error.message, error.hint or "")
    return None


def _admit_worker(members: Membership, hello: Hello) -> Decision:
    if is_late_restart(members, hello):
        hint = "start it again"
        text = f"job {hello.job!r} has failed, and some of its workers have ended"
        left = Left(hello.rank or 0, hello.launcher in members.outlasted)
        return Refusal(text, hint) if members.over[hello.launcher] else left
    if hello.job == members.job and not members.admits_key(hello):
        if not _goes_on(members):
            return None  # it may start the next job of that name
        return DelayedRefusal(refuse_key(hello.job, hello.key))
    wrong = _refuse_mismatch(members, hello)
    if wrong is not None:
        return wrong
    foreign = members.job not in (None, hello.job) or _is_other_run(members, hello)
    if members.sealed or members.ending or foreign:
        return _admit_during_job(members, hello)
    if hello.rank is None:
        if members.places and hello.world is None:
            return None  # it waits to join the job once that is running
        free = set(range(members.size)) - members.workers.keys()
        return min(free) if free else _refuse_full(members)
    holder = members.workers.get(hello.rank)
    if holder is None:
        return hello.rank
    return _refuse_taken(holder, hello) if holder.closed is None else None


def refuse_key(job: str, key_id: str) -> Refusal:
    """Return the refusal of a key that asks for the job of another user."""
    return Refusal(
        f"job {job!r} belongs to another key than this one, {read_user(key_id)!r}",
        "give all machines of a job the same worker key, or name their keys worker-NAME+1.public, "
        "worker-NAME+2.public and so on in the coordinator's allowed/",
    )


def _goes_on(members: Membership) -> bool:
    """Return whether the job is not ending, and has a worker that is connected."""
    alive = any(m.present and m.closed is None for m in members.workers.values())
    return alive and not members.ending


def _is_other_run(members: Membership, hello: Hello) -> bool:
    """Return whether a worker belongs to another launch of a job with the same name."""
    joins = members.places and (members.sealed or (hello.rank is None and hello.world is None))
    return hello.job == members.job and hello.run != members.run and bool(hello.run or not joins)


def is_late_restart(members: Membership, hello: Hello) -> bool:
    """Return whether a worker was restarted for an elastic job that has already ended.

    That is the case if it is a restart or has no rank, and its launcher had workers in the previous
    job but has none in this one.
    """
    back = hello.restart > 0 or (hello.rank is None and hello.world is None)
    others = {member.hello.launcher for member in members.workers.values()}
    return members.places > 0 and back and hello.launcher in members.over.keys() - others


def could_start_job(members: Membership, hello: Hello, *, any_size: bool) -> bool:
    """Return whether a process is a worker that could start a job once the current one is over."""
    if hello.role != WORKER or refuse_malformed(hello) or is_late_restart(members, hello):
        return False
    if members.places and hello.rank is None and hello.world is None:
        return False  # it only joins running jobs
    return any_size or _refuse_size(members.size, hello) is None


def _refuse_mismatch(members: Membership, hello: Hello) -> Refusal | None:
    for other in members.workers.values():
        there = other.hello
        if there.local != hello.local and other.present and not _agree(hello.local, there.local):
            return Refusal(
                f"this process has GRADSUM_LOCAL={hello.local or _AUTO}, "
                f"rank {other.rank} on {there.host} has {there.local or _AUTO}",
                "give all workers of the job the same value",
            )
    if members.places and members.sealed:
        outside = hello.rank is not None and not 0 <= hello.rank < members.places
        hint = "start the coordinator with a larger --max-workers"
        text = f"rank {hello.rank} is outside a job of at most {members.places} workers"
        return Refusal(text, hint) if outside else None
    return _refuse_size(members.size, hello)


def _refuse_size(size: int, hello: Hello) -> Refusal | None:
    if hello.world is not None and hello.world != size:
        return Refusal(
            f"this process has a world size of {hello.world}, {OTHER_SIZE} {size} workers",
            f"start {size} {IN_ALL}, or the coordinator with --workers {hello.world}",
        )
    if hello.rank is not None and not 0 <= hello.rank < size:
        return Refusal(
            f"rank {hello.rank} is outside a world of {size} workers",
            f"ranks go from 0 to {size - 1}",
        )
    return None


def _agree(one: str, other: str) -> bool:
    """Return whether two workers agree on how to sum within a machine (the ``local`` setting).

    "" (auto) is compatible with anything but "group", whose workers make additional collective
    calls.
    """
    return one == other or ("" in (one, other) and "group" not in (one, other))


def _admit_during_job(members: Membership, hello: Hello) -> Decision:
    """Decide on a worker that arrives during a job: a rank, a refusal, or None to defer."""
    if not _goes_on(members):
        return None
    if _is_other_run(members, hello):
        return None if _has_left(members, hello) else _refuse_other_run(members)
    if members.places and hello.job == members.job:
        if conflict := find_name_conflict([*list_site_members(members), hello]):
            return DelayedRefusal(Refusal(conflict, NAMES_HINT))
        return _find_free_rank(members, hello)
    if _has_left(members, hello):
        return None  # the other members are about to leave, too
    if hello.job != members.job:
        here = len(members.ranks(*PARTICIPATING))
        return DelayedRefusal(
            Refusal(
                f"busy with job {members.job!r}, {here} of {members.size} workers",
                "wait for it to finish, or start another coordinator",
            )
        )
    holder = None if hello.rank is None else members.workers.get(hello.rank)
    if holder is None:
        return _refuse_full(members)
    if holder.state is MemberState.LEFT:
        if (hello.launcher or hello.run) and hello.launcher == holder.hello.launcher:
            return None  # the next process of this rank, as for another trial of a search
        return Refusal(
            f"rank {holder.rank} has left job {members.job!r}, whose members are fixed",
            "start all ranks again",
        )
    return _refuse_taken(holder, hello) if holder.closed is None else None


def _refuse_other_run(members: Membership) -> DelayedRefusal:
    first = next(member for member in members.workers.values() if member.present)
    text = (
        f"job {members.job!r} was started by another launch: "
        f"rank {first.rank} is taken by pid {first.hello.pid} on {first.hello.host}"
    )
    join = ", add workers to it with gradsum launch --join" if members.places else ""
    hint = f"wait for it to finish{join}, or run both jobs on a coordinator with --jobs"
    return DelayedRefusal(Refusal(text, hint))


def _has_left(members: Membership, hello: Hello) -> bool:
    """Return whether this same process was a worker of the current job and has left it."""
    process = (hello.host, hello.machine, hello.pid)
    left = (m.hello for m in members.workers.values() if m.state is MemberState.LEFT)
    return any((before.host, before.machine, before.pid) == process for before in left)


def _find_free_rank(members: Membership, hello: Hello) -> Decision:
    """Return a free rank in a running elastic job, a refusal, or None to decide later."""
    taken = {rank for rank, member in members.workers.items() if member.present}
    if hello.rank is None:
        if (place := find_place_in_node(members, hello)) is not None:
            return place
        free = set(range(members.places)) - taken
        needs_node = find_node_size(members) == hello.node_size > 1  # a lost one may free its ranks
        if free and not needs_node:
            return min(free)
        holders = tuple(members.workers[rank] for rank in taken)
        return _refuse_full(members)._replace(holders=holders)
    if hello.rank not in taken:
        return hello.rank
    holder = members.workers[hello.rank]
    if holder.closed is not None:
        return None
    return _refuse_taken(holder, hello)._replace(holders=(holder,))


def _refuse_full(members: Membership) -> DelayedRefusal:
    here = sum(member.present for member in members.workers.values())
    text = f"job {members.job!r} already has {here} workers"
    option = "--max-workers" if members.places else "--workers"
    return DelayedRefusal(Refusal(text, f"start the coordinator with a larger {option}"))


def _refuse_taken(holder: Member, hello: Hello) -> DelayedRefusal:
    there = holder.hello
    text = f"rank {holder.rank} is taken by pid {there.pid} on {there.host}"
    if hello.launcher and hello.launcher == there.launcher:  # it assigns each rank once
        return DelayedRefusal(Refusal(text, CHILD_HINT))
    return DelayedRefusal(Refusal(text, f"give {OWN_RANK}"))
