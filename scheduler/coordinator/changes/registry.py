"""Registration: the tensor table, and which rank registered which tensor (I1).

- A name with the same spec has the same key on all ranks.
- A name with another spec is an error on every rank that registers it, at that time or later, and
  the error shows all sides. The name cannot be used any more, since it is unknown which of its
  rounds count.
- A request is accepted as a whole or rejected as a whole.
- A tensor counts towards the job's memory limit with its size. The tensors of a pool count
  together, with the largest reservation that a rank has made for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, Final, NamedTuple

from gradsum.errors import GradsumError, MismatchError, ProtocolError, UsageError
from gradsum.proto.codec import pack
from gradsum.proto.control import Hello, Register, TableMessage
from gradsum.proto.plans import PlanMessage
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.changes.name_groups import NameGroups
from gradsum.scheduler.coordinator.members.durable_state import Named
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.plan.running_values import validate_running_value
from gradsum.scheduler.plan.table import Table, TensorSpec, parse_spec

PAGE_BYTES: Final = 512 << 10  # bytes of one table message, half the limit of control messages
PAGE_SPECS: Final = 2000  # entries of one table message

SERVERS_FULL: Final = (
    "the limit is three quarters of the servers' memory: start servers on more machines (and raise "
    "the coordinator's --servers, if it has that), or give their containers more memory"
)
RELAY_FULL: Final = (
    "the relay of each machine keeps two copies in three quarters of its memory: start the workers "
    "with GRADSUM_LOCAL=off, or give their containers more memory"
)
MACHINE_FULL: Final = (
    "start the job again when another has ended (gradsum jobs lists them), or start servers on "
    "more machines; max_job_bytes on the coordinator replaces this check"
)


class Place(NamedTuple):
    """Identifies the processes that share one memory, such as those of one ``gradsum server``."""

    machine: str
    host: str
    home: str


class Accepted(NamedTuple):
    """A successful registration: keys in request order, and the index of the first new entry."""

    keys: tuple[int, ...]
    start: int


class Rejected(NamedTuple):
    """A failed registration: the error, and the other ranks that must also receive it."""

    error: GradsumError
    others: tuple[int, ...] = ()


def pages(table: Table, start: int) -> Iterator[TableMessage]:
    """Yield the tensor table from index ``start`` on, split to fit in control messages."""
    first, size = start, 0
    specs: list[TensorSpec] = []
    for key, spec in enumerate(table.since(start), start):
        room = len(pack(spec))
        if specs and (size + room > PAGE_BYTES or len(specs) == PAGE_SPECS):
            yield TableMessage(first, tuple(specs))
            first, size, specs = key, 0, []
        specs.append(spec)
        size += room
    if specs:
        yield TableMessage(first, tuple(specs))


class Registry:
    """Assigns keys to a job's tensors and checks that all ranks agree on their specs."""

    def __init__(
        self,
        max_tensors: int,
        max_bytes: int,
        size: int = 0,
        room: Callable[[], int] = lambda: 0,
        relay_room: Callable[[], int] = lambda: 0,
        plan: Callable[[], PlanMessage | None] = lambda: None,
        bypasses_relays: Callable[[Sequence[TensorSpec]], bool] = lambda fresh: False,
    ) -> None:
        """Create an empty registry for ``size`` workers (0 for any number).

        If ``max_bytes`` is 0, ``room`` and ``relay_room`` give the capacity in bytes of all servers
        and of each relay (0 for no limit). ``plan`` returns the latest plan. ``bypasses_relays``
        tells whether the relays stand by once some new tensors are registered (L6).
        """
        self.table = Table()
        self.groups = NameGroups()
        self.nbytes = 0
        # Returns why the other jobs of a service leave no memory for this many bytes, or "".
        self.explain_shortage: Callable[[int], str] = lambda nbytes: ""
        self._size = size
        self._max_tensors = max_tensors
        self._max_bytes = max_bytes
        self._room = room
        self._relay_room = relay_room
        self._plan = plan
        self._bypasses_relays = bypasses_relays
        self._pools: dict[str, int] = {}  # reserved bytes
        self._claims: dict[str, dict[int, TensorSpec]] = {}
        self._disputed: set[str] = set()

    def register(
        self,
        rank: int,
        group: str,
        raw: Sequence[Any],
        last: bool = True,
        pool: tuple[str, int] = ("", 0),
    ) -> Accepted | Rejected:
        """Register a rank's tensors, appending new ones and validating known ones."""
        if run := self._find_run(rank, raw, pool):
            self._claim(rank, group, self.table.since(run.start, len(run)), last)
            return Accepted(tuple(run), len(self.table))
        specs = self._validate(rank, raw, pool)
        if isinstance(specs, Rejected):
            self.groups.abandon(rank, group)
            return specs
        start = len(self.table)
        self._append(self._new_specs(specs), pool)
        self._claim(rank, group, specs, last)
        return Accepted(tuple(self._key(spec.name) for spec in specs), start)

    def _append(self, fresh: Sequence[TensorSpec], pool: tuple[str, int]) -> None:
        added, name = self._added_bytes(fresh, pool), pool[0]
        self.nbytes += added
        if name and added:
            self._pools[name] = self._pools.get(name, 0) + added
        for spec in fresh:
            self.table.append(spec)

    def _added_bytes(self, fresh: Sequence[TensorSpec], pool: tuple[str, int]) -> int:
        """Return the bytes that a request adds to the size of the job."""
        sizes = [spec.held for spec in fresh]
        name, reserved = pool
        if not name:
            return sum(sizes)
        before = self._pools.get(name, 0)
        return max(before, reserved, *sizes) - before

    def _claim(self, rank: int, group: str, specs: Sequence[TensorSpec], last: bool) -> None:
        for spec in specs:
            self._claims.setdefault(spec.name, {})[rank] = spec
        if group:
            self.groups.add(rank, group, (spec.name for spec in specs), last=last)

    def preview_registration(self, member: Member, message: Register) -> Named | None:
        """Return the journal record that ``register`` would produce, or None if it would fail."""
        start, fresh = len(self.table), list[TensorSpec]()
        keys = tuple(self._find_run(member.rank, message.specs, message.pool) or ())
        if not keys:
            specs = self._validate(member.rank, message.specs, message.pool)
            if isinstance(specs, Rejected):
                return None
            fresh = self._new_specs(specs)
            new = {spec.name: key for key, spec in enumerate(fresh, start)}
            keys = tuple(new[s.name] if s.name in new else self._key(s.name) for s in specs)
        return Named(
            member.rank,
            member.incarnation,
            message.req,
            message.group,
            message.last,
            start,
            tuple(fresh),
            keys,
            message.pool,
        )

    def restore(
        self, named: Iterable[Named], equal: Mapping[str, int], late: Mapping[int, int]
    ) -> None:
        """Replay tensor registrations from the journal.

        ``equal`` counts matched registrations by group, and ``late`` maps late-joining ranks to
        their incarnations.
        """
        holders: dict[int, int] = {}
        for each in named:
            if holders.setdefault(each.rank, each.incarnation) != each.incarnation:
                self.groups.admit(each.rank)  # another process has this rank
                holders[each.rank] = each.incarnation
            self._append([parse_spec(spec) for spec in each.specs], each.pool)
            self._claim(each.rank, each.group, [self.table[key] for key in each.keys], each.last)
        for rank in [rank for rank in late if late[rank] != holders.get(rank)]:
            self.groups.admit(rank)  # it has registered nothing yet
        self.groups.restore(equal, late)

    def _validate(
        self, rank: int, raw: Sequence[Any], pool: tuple[str, int]
    ) -> list[TensorSpec] | Rejected:
        """Parse and validate a request's tensor specs. Return them, or the rejection."""
        try:
            specs = [self._aligned(rank, parse_spec(item)) for item in raw]
            for spec in specs:
                self._require_domain(rank, spec)
                validate_running_value(spec, self._plan(), self._size)
            self._require_room(specs, pool)
        except GradsumError as error:
            return Rejected(error)
        clashes = (self._check_conflict(rank, spec) for spec in specs)
        return next((clash for clash in clashes if clash is not None), None) or specs

    def _find_run(self, rank: int, raw: Sequence[Any], pool: tuple[str, int]) -> range | None:
        """Return the keys of a valid request that repeats consecutive entries of the table.

        That is the case for all ranks but the first, and saves them the parsing.
        """
        match raw:
            case ((str(name), *_), *_) if (first := self.table.key(name)) is not None:
                known = self.table.since(first, len(raw))
            case _:
                return None
        if known != raw or self._disputed or self.table.running or self._added_bytes((), pool):
            return None
        if not all(spec.policy.concerns(rank) for spec in known):
            return None
        return range(first, first + len(raw))

    def _aligned(self, rank: int, spec: TensorSpec) -> TensorSpec:
        """Return a tensor's spec, giving a late-joining rank the initial version already
        registered.
        """
        key = self.table.key(spec.name) if self.groups.joined_late(rank) else None
        return spec if key is None else spec._replace(first=self.table[key].first)

    def _key(self, name: str) -> int:
        key = self.table.key(name)
        if key is None:
            raise ProtocolError(
                f"a request names tensor {name!r}, which is not in the table of registered tensors",
                tensor=name,
            )
        return key

    def _new_specs(self, specs: Sequence[TensorSpec]) -> list[TensorSpec]:
        fresh: dict[str, TensorSpec] = {}
        for spec in specs:
            if fresh.get(spec.name, spec) != spec:
                raise MismatchError(
                    f"tensor {spec.name!r} is named twice in one registration: "
                    f"{_describe_difference(fresh[spec.name], spec)} and "
                    f"{_describe_difference(spec, fresh[spec.name])}",
                    tensor=spec.name,
                    hint="give each tensor its own name",
                )
            if self.table.key(spec.name) is None:
                fresh[spec.name] = spec
        return list(fresh.values())

    def _require_domain(self, rank: int, spec: TensorSpec) -> None:
        """Raise UsageError if the tensor's rank subset is out of range or excludes ``rank``."""
        ranks = spec.policy.ranks
        if ranks and self._size and ranks[-1] >= self._size:
            raise UsageError(
                f"the domain of tensor {spec.name!r} names rank {ranks[-1]} of a job of "
                f"{self._size} workers",
                tensor=spec.name,
                hint=f"ranks go from 0 to {self._size - 1}",
            )
        if not spec.policy.concerns(rank):
            raise UsageError(
                f"rank {rank} is not in the domain of tensor {spec.name!r}: "
                f"ranks {format_ranges(ranks)}",
                tensor=spec.name,
                hint="only ranks of the domain register the tensor, push it and get its sums",
            )

    def _require_room(self, specs: Sequence[TensorSpec], pool: tuple[str, int]) -> None:
        if pool[0] and not specs:
            raise ProtocolError(f"the reservation for pool {pool[0][:40]!r} names no tensor")
        fresh = self._new_specs(specs)
        added = self._added_bytes(fresh, pool)
        if not fresh and not added:
            return
        count = len(self.table) + len(fresh)
        if count > self._max_tensors:
            raise ProtocolError(
                f"too many tensors: the job needs {count}, the limit is {self._max_tensors}",
                hint="raise max_tensors on the coordinator",
            )
        total = self.nbytes + added
        largest = max(fresh or specs, key=lambda spec: spec.held)
        relay_room = (lambda: 0) if self._bypasses_relays(fresh) else self._relay_room
        for limit, hint in limits(self._max_bytes, self._room, relay_room):
            if limit and total > limit:
                raise ProtocolError(
                    f"too many bytes in this job: needs {total}, the limit is {limit}",
                    tensor=largest.name,
                    hint=hint,
                )
        if not self._max_bytes and (shortage := self.explain_shortage(total)):
            raise ProtocolError(shortage, tensor=largest.name, hint=MACHINE_FULL)

    def _check_conflict(self, rank: int, spec: TensorSpec) -> Rejected | None:
        """Return a rejection if ranks disagree about this tensor's spec, else None.

        It applies to all ranks that registered the tensor, except that a late-joining rank fails
        alone.
        """
        key = self.table.key(spec.name)
        if key is None or (self.table[key] == spec and spec.name not in self._disputed):
            return None
        claims = self._claims.setdefault(spec.name, {})
        agreed = self.table[key]
        latest = claims.get(rank, spec) if spec == agreed else spec  # a dispute cannot be undone
        every = {**claims, rank: latest}
        rival = next((claim for claim in every.values() if claim != agreed), spec)
        sides: dict[str, set[int]] = {}
        for other, claim in sorted(every.items()):
            sides.setdefault(
                _describe_difference(claim, rival if claim == agreed else agreed), set()
            ).add(other)
        if claims.get(rank) == agreed and len(claims) == 1:
            sides = {
                _describe_difference(agreed, spec) + " before": {rank},
                _describe_difference(spec, agreed) + " now": {rank},
            }
        text = "; ".join(
            f"rank{'s' if len(ranks) > 1 else ''} {format_ranges(ranks)}: {side}"
            for side, ranks in sides.items()
        )
        hint = (
            "every rank must register a tensor with the same shape, dtype, compression and policy; "
        )
        others: tuple[int, ...] = ()
        if self.groups.joined_late(rank):
            hint += "run the same program as the running job"
        else:
            hint += "this job cannot use the name again"
            others = tuple(sorted(claims.keys() - {rank}))
            if others:
                self._disputed.add(spec.name)
            if claims.get(rank) != agreed:
                claims[rank] = latest
        error = MismatchError(
            f"ranks disagree about tensor {spec.name!r}: {text}", tensor=spec.name, hint=hint
        )
        return Rejected(error, others)

    def missing(self, name: str, ranks: Set[int]) -> list[int]:
        """Return the ranks that take part in this tensor but have not registered it."""
        key = self.table.key(name)
        if key is not None and (domain := self.table[key].policy.ranks):
            ranks = ranks & set(domain)
        return sorted(ranks - self._claims.get(name, {}).keys())

    def unnamed(self, ranks: Set[int], limit: int) -> dict[str, list[int]]:
        """Return up to ``limit`` tensors with the ranks that have not registered them."""
        found: dict[str, list[int]] = {}
        for name in self._claims:
            lacking = self.missing(name, ranks)
            if lacking:
                found[name] = lacking
            if len(found) == limit:
                break
        return found


def _describe_difference(spec: TensorSpec, other: TensorSpec) -> str:
    """Describe a tensor's ``spec`` for a mismatch error, showing how it differs from ``other``."""
    text = spec.describe()
    if text != other.describe():
        return text
    if spec.first != other.first:
        text += f" from version {spec.first}"
    if spec.policy != other.policy:
        fields = zip(spec.policy._fields, spec.policy, other.policy, strict=True)
        text += "".join(f" {field}={mine!r}" for field, mine, their in fields if mine != their)
    if spec.wire != other.wire:
        text += f" as {spec.wire}"
    return text


def locate(hello: Hello) -> Place:
    """Return the memory that a server or relay uses."""
    return Place(hello.machine, hello.host, hello.home)


def room(servers: Iterable[Hello]) -> int:
    """Return the servers' total capacity for tensors in bytes, or 0 if it is unknown.

    This is 75% of their memory limits. Colocated servers share memory and count once.
    """
    known: dict[Place, int] = {}
    for hello in servers:
        if hello.memory <= 0:
            return 0
        place = locate(hello)
        known[place] = max(known.get(place, 0), hello.memory)
    return sum(known.values()) * 3 // 4


def relay_room(relays: Iterable[Hello]) -> int:
    """Return the tensor bytes that every relay can hold, or 0 if unknown.

    A relay keeps two copies, the local and the global sum, in 75% of its memory limit.
    """
    return min((hello.memory for hello in relays if hello.memory > 0), default=0) * 3 // 8


def limits(
    configured: int, room: Callable[[], int], relay_room: Callable[[], int]
) -> Iterator[tuple[int, str]]:
    """Yield each limit on the job's size in bytes (0 for none) with a hint for exceeding it.

    A nonzero ``configured`` (``max_job_bytes``) overrides the memory-based limits.
    """
    if configured:
        yield configured, "raise max_job_bytes on the coordinator"
        return
    other = "; max_job_bytes on the coordinator sets another limit"
    yield room(), SERVERS_FULL + other
    yield relay_room(), RELAY_FULL + other
