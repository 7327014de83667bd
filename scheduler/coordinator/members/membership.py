"""Membership: ranks, reconnects, departures, and the list of missing members.

- A member is bound to its routing ID at Hello, and after a reconnect by its token.
- Incarnations always increase (I2).
- The job id of the first worker opens a job. Until the first plan is active (``sealed``), ranks can
  be freed and taken again.
- The key of that worker owns the job, until all of its workers have gone (E19).
- A running job takes new servers, each with a new index. It takes new workers only if it is elastic
  and a rank is free.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final

from gradsum.proto.control import Hello
from gradsum.proto.key_ids import may_join
from gradsum.proto.limits import PROTOCOL
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.members.member import (
    PARTICIPATING,
    RELAY,
    ROLES,
    SERVER,
    WORKER,
    Member,
    MemberState,
)
from gradsum.scheduler.coordinator.members.relays import Relays
from gradsum.scheduler.coordinator.status.network_traffic import (
    add_shards,
    add_traffic,
    read_traffic,
)

if TYPE_CHECKING:
    from gradsum.scheduler.coordinator.members.durable_state import Place, Seat

SMALL_JOB_WORKERS: Final = 32
"""Maximum workers for which the job is reevaluated after every event.

In larger jobs that would saturate the coordinator.
"""


class Membership:
    """The workers, servers and relays of the current job. Servers persist across jobs."""

    def __init__(
        self, workers: int, servers: int, make_token: Callable[[], bytes], places: int = 0
    ) -> None:
        """Create an empty membership for a job that needs ``workers`` and ``servers`` to start.

        ``places`` is the maximum number of workers of an elastic job, or 0 for fixed membership.
        """
        self.size = workers
        self.places = places
        self.server_count = servers
        self.needed_servers = servers  # to start; fewer once ``--min-servers`` applies
        self.takes_all_servers = False  # that exist at its start, since ``--servers`` is not given
        # Returns those of the job's further servers, each with its shards, that it can give back.
        self.list_dispensable: Callable[[list[list[Member]]], list[list[Member]]] = list
        self.is_gathering = False  # the service is handing over servers, so the start must wait
        self.adopts_neighbors = False  # the job may use any launcher's daemons on its machines
        self.peak = 0  # the most members at any one time
        self._outdated: list[bytes] = []  # tokens of restored members of another protocol
        self.job: str | None = None
        self.run = ""  # run ID of the job's first worker
        self.key = ""  # the ID of that worker's key; "": the job admits any key
        self.sealed = False
        self.ending = False
        self.stopped = False  # an administrator has ended the job
        self.expects_server = False  # the service may soon assign another one
        self.patience = 0.0  # seconds to wait for a member that the job needs; 0: the usual lease
        self.outage_limit = 0.0  # seconds for which members wait for a silent coordinator (E17a)
        self.left: set[int] = set()  # ranks that left the running job
        self.workers: dict[int, Member] = {}
        self.servers: dict[int, Member] = {}
        self.shards: dict[str, int] = {}  # the processes asked of each server, by its ``run`` (E22)
        self.relays = Relays(lambda: self.servers.values())
        self.departed: dict[bytes, Member] = {}  # by routing ID: the previous job's workers
        self.evicted = dict.fromkeys(ROLES, 0)  # lost members of all jobs
        self.outlasted: set[str] = set()  # launchers after whose workers a leader has left
        self.over: dict[str, bool] = {}  # launchers of the last job, and whether it failed
        self._make_token = make_token
        self._incarnation = 0
        self._next_server = 0
        self._peers: dict[bytes, Member] = {}
        self._tokens: dict[bytes, Member] = {}
        self._ranks: dict[tuple[MemberState, ...], frozenset[int]] = {}  # until a member changes
        self._owners: frozenset[str] | None = None  # until a member changes
        self._changes: dict[Place, None] = {}

    def by_peer(self, peer: bytes) -> Member | None:
        """Return the member that is bound to a ZeroMQ routing ID."""
        return self._peers.get(peer)

    def holds(self, token: bytes) -> bool:
        """Return whether this authentication token was issued to a member of the job."""
        return token in self._tokens

    def everyone(self) -> Iterator[Member]:
        """Yield all current members, workers first."""
        for group in (self.workers, self.servers, self.relays.members):
            yield from [member for member in group.values() if member.present]

    def list_working(self) -> list[Member]:
        """Return all current members, apart from relays that stand by (L6d)."""
        return [m for m in self.everyone() if not (m.is_relay and self.relays.stand_by)]

    def list_owners(self) -> frozenset[str]:
        """Return the IDs of the launchers that have started the job's workers (E15)."""
        if self._owners is None:
            self._owners = frozenset(worker.hello.owner for worker in self.workers.values()) - {""}
        return self._owners

    def admits_key(self, hello: Hello) -> bool:
        """Return whether a process has a key that may join the job, if there is one (E19)."""
        return hello.role == SERVER or self.job is None or may_join(self.key, hello.key)

    def owns(self, daemon: Hello) -> bool:
        """Return whether a launcher's server or relay belongs to the job (E15)."""
        if daemon.owner in self.list_owners():
            return True
        if not self.adopts_neighbors:
            return False
        # A machine's ID is a boot ID and a network namespace. A container shares only the first.
        boot = (daemon.machine or daemon.host).partition(":")[0]
        return any(worker.machine.partition(":")[0] == boot for worker in self.workers.values())

    def list_borrowed(self) -> list[Member]:
        """Return the operator's servers that the job has beyond ``server_count`` (E16)."""
        staying = [server for _, server in sorted(self.servers.items()) if not server.is_draining]
        shared = group_shards(server for server in staying if not server.hello.owner)
        needed = max(0, self.server_count - (len(group_shards(staying)) - len(shared)))
        recalled = [server for server in self.servers.values() if server.recalled is not None]
        borrowed = [shard for server in self.list_dispensable(shared[needed:]) for shard in server]
        return borrowed + [server for server in recalled if not server.hello.owner]

    def list_uncounted(self) -> list[Member]:
        """Return the servers that do not raise the limit on the job's bytes (E16)."""
        if self.takes_all_servers:
            return [server for server in self.servers.values() if server.recalled is not None]
        return self.list_borrowed()

    def count_servers(self) -> int:
        """Return the number of servers, of which each may have several processes (E22)."""
        return len(group_shards(self.servers.values()))

    def count_staying_servers(self) -> int:
        """Return the number of servers that are not draining, as ``count_servers`` counts them."""
        return len(group_shards(each for each in self.servers.values() if not each.is_draining))

    def describe_network(self) -> dict[str, float] | None:
        """Return the job's bytes over TCP as of the last heartbeats, or None if unknown."""
        senders = (*self.workers.values(), *self.relays.members.values())
        total = add_traffic(read_traffic(sender.info) for sender in senders)
        return None if total is None else total._asdict()

    def describe_shards(self) -> dict[str, float] | None:
        """Return the totals of the job's all-gathers and reduce-scatters, or None without any."""
        total = add_shards(worker.info for worker in self.workers.values())
        return None if total is None else total._asdict()

    def _closed(self) -> list[Member]:
        """Return the current members whose connection has closed."""
        groups = (self.workers, self.servers, self.relays.members)
        return [
            member
            for group in groups
            for member in group.values()
            if member.closed is not None and member.present
        ]

    def set_state(self, member: Member, state: MemberState) -> None:
        """Change a member's state. Nothing else may, or ``ranks`` and the journal would miss it."""
        member.state = state
        self._record_change(member)

    def _record_change(self, member: Member) -> None:
        self._changes[member.hello.role, member.rank] = None
        self._ranks.clear()
        self._owners = None

    def take_changes(self) -> dict[Place, Member | None]:
        """Return the places whose member or state has changed since the last call."""
        changes, self._changes = self._changes, {}
        return {(role, rank): self._group(role).get(rank) for role, rank in changes}

    def ranks(self, *states: MemberState) -> frozenset[int]:
        """Return the ranks of the workers that are in any of ``states``."""
        if states not in self._ranks:
            workers = self.workers.items()
            self._ranks[states] = frozenset(rank for rank, it in workers if it.state in states)
        return self._ranks[states]

    @property
    def training_ranks(self) -> frozenset[int]:
        """The ranks that are still training: in the plan and not out of data."""
        return self.ranks(MemberState.ACTIVE)

    @property
    def active(self) -> frozenset[int]:
        """The ranks that collectives wait for.

        These are the ranks still training or, once all have exhausted their data, all of them: what
        follows ``join()``, such as broadcasting the final weights, needs every rank.
        """
        return self.training_ranks or self.ranks(MemberState.EXHAUSTED)

    @property
    def staying_servers(self) -> set[int]:
        """The indices of the servers that are not draining."""
        return {index for index, server in self.servers.items() if not server.is_draining}

    @property
    def has_enough_servers(self) -> bool:
        """Whether the job has the servers that it needs to start."""
        return self.count_servers() >= self.needed_servers and not self.is_gathering

    @property
    def complete(self) -> bool:
        """Whether all workers, servers and relays needed to start the job are connected."""
        if len(self.workers) != self.size or not self.has_enough_servers:
            return False
        return (
            not self._closed()
            and next(self.relays.describe_missing(self.workers.values()), None) is None
        )

    @property
    def together(self) -> bool:
        """Whether all members run on one host and can communicate through shared memory."""
        homes = {member.hello.home for member in self.everyone()}
        return len(homes) == 1 and "" not in homes

    @property
    def one_machine(self) -> bool:
        """Whether all members are on one machine, so that no link lies between them."""
        return len({member.machine for member in self.everyone()}) == 1

    def rebind(self, token: bytes, peer: bytes) -> Member | None:
        """Bind a reconnected member to its new ZeroMQ routing ID.

        Return None for an unknown token.
        """
        member = self._tokens.get(token) if token else None
        if member is None or not member.present:
            return None
        self._peers.pop(member.peer, None)
        self._peers[peer] = member
        member.peer, member.closed = peer, None
        return member

    def known(self, peer: bytes, hello: Hello) -> Member | None:
        """Return the existing member that resent this registration request (Hello), or None.

        It is matched by connection or token, or by process identity if its Welcome was lost. A
        member known to have its token must send it, since after a reboot another process may have
        the same host, pid and rank.
        """
        member = self.find_process(peer, hello)
        member = member or self._peers.get(peer) or self._tokens.get(hello.token)
        if member is not None:
            return member if member.present and member.hello.role == hello.role else None
        for member in self._closed():
            if member.proven or not may_join(member.hello.key, hello.key):
                continue
            old = member.hello
            if (old.role, old.host, old.machine, old.pid, old.job, old.rank, old.data) == (
                hello.role,
                hello.host,
                hello.machine,
                hello.pid,
                hello.job,
                hello.rank,
                hello.data,
            ):
                return member
        return None

    def find_process(self, peer: bytes, hello: Hello) -> Member | None:
        """Return the server or relay that the sender of ``hello`` has registered before, or None.

        A process is recognized by its connection, or by the random name of its liveness connection.
        """
        if hello.role == WORKER:
            return None
        for member in self._group(hello.role).values():
            if member.peer == peer or _is_same_process(member.hello, hello):
                return member
        return None

    def enter(self, place: int, peer: bytes, hello: Hello, now: float) -> Member:
        """Register and return a new member with the rank or index ``place``."""
        self._incarnation += 1
        if hello.role == WORKER and self.sealed:  # keep the run ID in the journal, whoever leaves
            hello = hello._replace(run=self.run)
        if hello.role == WORKER and self.job is not None:  # the job keeps its first key, too
            hello = hello._replace(key=self.key)
        member = Member(hello, place, self._incarnation, self._make_token(), peer, now)
        if member.is_worker:
            self.job, self.run, self.key = hello.job, hello.run, hello.key
            self.workers[place] = member
            self.left.discard(place)
            if self.sealed:
                member.state = MemberState.JOINING
        elif member.is_relay:
            self.relays.members[place] = member
        else:
            self._next_server = max(self._next_server, place + 1)
            self.servers[place] = member
        if not member.is_worker:
            self._forget_former_connections(hello)
        self._peers[peer] = self._tokens[member.token] = member
        self._record_change(member)
        self.peak = max(self.peak, len(self._tokens))
        return member

    def _forget_former_connections(self, hello: Hello) -> None:
        """Forget the connections of earlier members that were the same process.

        A server keeps using them if several of its addresses lead to this coordinator. A message
        on a lost member's connection is refused, which would make the server drop the job again.
        """
        for peer, former in list(self._peers.items()):
            if not former.present and _is_same_process(former.hello, hello):
                del self._peers[peer]

    @property
    def next_server_index(self) -> int:
        """The index for the next server. Indices are not reused while a job runs."""
        if self.sealed:
            return self._next_server
        return min(set(range(len(self.servers) + 1)) - self.servers.keys())

    def renumber_servers(self) -> list[Member]:
        """Renumber the servers consecutively from 0, and return those whose index changed."""
        standing = [server for _, server in sorted(self.servers.items())]
        moved = [server for place, server in enumerate(standing) if server.rank != place]
        for place, server in enumerate(standing):
            self._record_change(server)
            server.rank = place
            self._record_change(server)
        self.servers = dict(enumerate(standing))
        self._next_server = len(standing)
        return moved

    def close(self, peer: bytes, now: float) -> Member | None:
        """Record that a connection closed, and return its member if that is still in the job."""
        self.departed.pop(peer, None)
        member = self._peers.get(peer)
        if member is None:
            return None
        if not member.present:
            del self._peers[peer]
            return None
        if member.closed is None:
            member.closed, member.alive = now, -math.inf
        return member

    def depart(self, member: Member, state: MemberState) -> None:
        """Mark a member as left or lost. Workers of a running job stay in the member list."""
        if member.is_worker and state is MemberState.LEFT:
            member.is_drained |= member.state is MemberState.JOINING or self._is_interrupted(member)
        if member.is_worker and member.state in PARTICIPATING:
            self.outlasted.discard(member.hello.launcher)
        self.set_state(member, state)
        self._tokens.pop(member.token, None)
        if member.is_worker and self.sealed:
            if state is MemberState.LEFT:
                self.left.add(member.rank)
            return
        group = self._group(member.hello.role)
        if group.get(member.rank) is member:
            del group[member.rank]
        if member.is_worker:
            self._peers.pop(member.peer, None)
            if not self.workers and not self.ending:
                self.job = None

    def release(self, worker: Member) -> None:
        """Mark a worker as left at a fence, from which the job trains on without it."""
        worker.is_drained = True
        self.depart(worker, MemberState.LEFT)

    def _is_interrupted(self, worker: Member) -> bool:
        """Return whether a signal has cut short the training of a worker, or of its node."""
        size = worker.report.node
        if size <= 1:
            return worker.is_interrupted
        node = (
            other for rank, other in self.workers.items() if rank // size == worker.rank // size
        )
        return any(other.is_interrupted for other in node)

    def _group(self, role: str) -> dict[int, Member]:
        if role == RELAY:
            return self.relays.members
        return self.workers if role == WORKER else self.servers

    def restore(self, seat: Seat, closed: float, now: float, *, proven: bool) -> None:
        """Add a member from the journal, without a ZeroMQ routing ID until it reconnects.

        ``proven`` means that its job is running, so it must have received its token.
        """
        state = MemberState(seat.state)
        member = Member(
            seat.hello,
            seat.rank,
            seat.incarnation,
            seat.token,
            b"",
            now,
            state,
            closed,
            proven=proven,
            is_drained=seat.drained,
        )
        if member.is_worker:
            self.job, self.run, self.key = seat.hello.job, seat.hello.run, seat.hello.key
            self.workers[seat.rank] = member
            if state is MemberState.LEFT:
                self.left.add(seat.rank)
        elif member.is_relay:
            self.relays.restore(member)
        else:
            self.servers[seat.rank] = member
            self._next_server = max(self._next_server, seat.rank + 1)
        self._record_change(member)
        if member.present:
            self._tokens[seat.token] = member
            self.peak = max(self.peak, len(self._tokens))
            if seat.hello.protocol != PROTOCOL:
                self._outdated.append(seat.token)

    @property
    def outdated(self) -> list[Member]:
        """The members restored from an older release's journal that use another protocol."""
        return [self._tokens[token] for token in self._outdated if token in self._tokens]

    def resume(self, incarnation: int, places: int) -> None:
        """Restore the last incarnation number and the next server index after a restart."""
        self._incarnation, self._next_server = incarnation, places

    def reset(self, *, failed: bool, preempted: bool = False) -> None:
        """Reset for the next job. Two things are kept:

        - workers that left or came too late, because they may still ask for the outcome;
        - the ids of launchers, so that a worker restarted by an old launcher opens no new job. Only
          if the job failed before any worker had finished, and was not stopped on purpose, may its
          launchers start it again. A worker that was drained has not finished.
        """
        self.departed = {
            member.peer: member
            for member in self.workers.values()
            if not member.present or (member.state is MemberState.JOINING and not failed)
        }
        launchers = {member.hello.launcher for member in self.workers.values()} - {""}
        has_finisher = any(not self.workers[rank].is_drained for rank in self.left)
        restartable = failed and not has_finisher and not self.stopped
        self.over = {} if restartable else dict.fromkeys(launchers, failed or preempted)
        for member in self.workers.values():
            self._peers.pop(member.peer, None)
            self._tokens.pop(member.token, None)
        # The journal forgets the relays of a job that has ended, so they are recorded again.
        for member in (*self.workers.values(), *self.relays.members.values()):
            self._record_change(member)
        for server in list(self.servers.values()):
            if server.hello.is_further_process:  # it exits, so the next job must not plan with it
                self.depart(server, MemberState.LOST)
        self.shards.clear()
        self.workers, self.left = {}, set()
        self.adopts_neighbors = False
        self.relays.reset()
        self.job, self.sealed, self.ending, self.stopped = None, False, False, False

    def missing(self) -> str:
        """Describe who is missing and present: ``1 of 2 servers and for worker rank 1; ...``."""
        parts = []
        servers = self.server_count - self.count_servers()
        if servers > 0:
            parts.append(f"{servers} of {self.server_count} servers")
        ranks = set(range(self.size)) - self.workers.keys()
        if ranks:
            parts.append(f"worker rank{'s' if len(ranks) > 1 else ''} {format_ranges(ranks)}")
        parts += self.relays.describe_missing(self.workers.values())
        parts += [f"{member.title} to reconnect" for member in self._closed()[:5]]
        return f"{' and for '.join(parts) or 'none'}; here: {self._here()}"

    def _here(self) -> str:
        shown = [
            f"{rank} ({member.hello.host} pid {member.hello.pid})"
            for rank, member in sorted(self.workers.items())[:8]
        ]
        more = len(self.workers) - len(shown)
        ranks = ", ".join(shown) + (f" and {more} more" if more else "")
        workers = f"worker rank{'s' if len(self.workers) > 1 else ''} {ranks}" if shown else ""
        noun = "servers" if len(self.servers) > 1 else "server"
        servers = f"{noun} {format_ranges(self.servers)}" if self.servers else ""
        return ", ".join(filter(None, (workers, servers))) or "none"


def group_shards(servers: Iterable[Member]) -> list[list[Member]]:
    """Return the processes of each server, in the order of their first ones (E22)."""
    groups: dict[str | int, list[Member]] = {}
    for server in servers:
        agent = server.hello.launcher if server.hello.node_size else ""
        groups.setdefault(agent or server.incarnation, []).append(server)
    return list(groups.values())


def _is_same_process(first: Hello, second: Hello) -> bool:
    """Return whether one server or relay has sent both registration requests."""
    return bool(first.pulse) and (first.pulse, first.data) == (second.pulse, second.data)
