"""Operations: what this rank has handed over, and how far each of them is.

The other parts of the core read this state. Fences (E1), a worker that leaves (E6) and the flight
record ask their questions here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final, NamedTuple

from gradsum.errors import GradsumError, PeerLost, ProtocolError
from gradsum.proto import peer
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import STATE, SUM, Policy
from gradsum.scheduler.plan.slicing import Layout
from gradsum.scheduler.plan.table import Table
from gradsum.worker.protocol.events import Action, Complete, Fail
from gradsum.worker.protocol.packed_op import PackedOp, PartOp
from gradsum.worker.protocol.phases import Phase, Trigger
from gradsum.worker.protocol.rounds import Op, Progress, Stream, UnitRound

LONG: Final = 1.0
"""Seconds after which an open operation is reported as a wait. Shorter ones are part of a step."""

MAX_NAME_CHARS: Final = 80
MAX_LISTED_RANKS: Final = 16


class LongestWait(NamedTuple):
    """What this rank waits for. ranks: those that have not pushed the tensor, as far as the servers
    have said."""

    seconds: float
    tensor: str
    ranks: tuple[int, ...]


class Operations:
    """Operations by key and version, and the streams of their units."""

    def __init__(self, rank: int, actions: list[Action]) -> None:
        """actions: where results and errors go."""
        self.rank = rank
        self.ranks: tuple[int, ...] = (rank,)  # that this process speaks for; a relay: several
        self.lost: tuple[int, ...] = ()  # of these
        self.unsure: Container[tuple[int, int]] = ()
        """Slices of which a relay does not know yet how far its ranks are."""
        self.table = Table()
        self.plan: Plan | None = None
        self.epoch = 0  # of the plan
        self.layout: Layout | None = None
        self.streams: dict[int, Stream] = {}  # by the key of the unit
        self._ops: dict[int, dict[int, Op]] = {}
        self._paused = False
        self._held: list[Op] = []  # submitted at a fence, for after it
        self._actions = actions

    # -- begin and end ------------------------------------------------------------------------

    def take(self, op: Op) -> None:
        """An operation begins, as soon as its unit's other tensors are handed over."""
        self._ops.setdefault(op.key, {})[op.version] = op

    def hold(self, op: Op) -> bool:
        """Whether a fence puts the operation off (E1)."""
        if self._paused:
            self._held.append(op)
        return self._paused

    def pause(self) -> None:
        """This rank waits at a fence: what is submitted from now on belongs to the next plan."""
        self._paused = True

    def resume(self) -> list[Op]:
        """The fence is passed; what was submitted meanwhile, and what the plan packs anew."""
        self._paused = False
        held, self._held = self._held, []
        stale = [o for o in self.waiting() if isinstance(o, PackedOp) and not o.fits(self.layout)]
        for op in stale:
            self._remove(op)
        return [*stale, *held]

    def _remove(self, op: Op) -> bool:
        ops = self._ops.get(op.key, {})
        if ops.get(op.version) is not op:
            return False
        del ops[op.version]
        if not ops:
            del self._ops[op.key]
        return True

    def complete(self, op: Op) -> None:
        """The sum is in."""
        if not self._remove(op):
            return
        if not isinstance(op, PartOp):
            self._actions.append(Complete(op))
        elif op.merge_outcome():
            self._actions.append(Complete(op.parent))

    def fail(self, op: Op, error: GradsumError) -> None:
        """The operation ends with an error."""
        if not self._remove(op):
            if op not in self._held:
                return
            self._held.remove(op)
        self._actions.append(Fail(op.parent if isinstance(op, PartOp) else op, error))

    def fail_round(self, round_: UnitRound, error: Callable[[Op], GradsumError]) -> None:
        """The round stays open towards the servers, but no operation waits for it any more, nor
        for a later version, which cannot begin before this one is done (V2)."""
        round_.error = error
        for member in round_.stream.unit.members:
            for op in list(self._ops.get(member.key, {}).values()):
                self.fail(op, error(op))

    def abandon(self, round_: UnitRound, error: Callable[[Op], GradsumError]) -> None:
        """The round will never be complete: it is not asked for any more."""
        self.fail_round(round_, error)
        round_.abandoned = True
        for flight in round_.flights:
            flight.advance(Trigger.FAIL)

    # -- questions ---------------------------------------------------------------------------

    def idle(self) -> bool:
        """Whether no round is open, nothing submitted waits for one, and no fence is open."""
        resting = not self._ops and not self._held and not self._paused
        rounds = (s.round for s in self.streams.values())
        return resting and all(r is None or r.abandoned for r in rounds)

    def is_drained(self) -> bool:
        """Whether this rank is idle, and all that it has read is stable."""
        return self.idle() and all(
            stream.last is None or stream.unit.policy.op == STATE
            for stream in self.streams.values()
        )

    def broadcasts_delivered(self) -> bool:
        """Whether no broadcast of ours is still owed to a reader: nobody would push it again."""
        return all(
            stream.round is None
            for stream in self.streams.values()
            if stream.unit.policy.kind != SUM and self.writes(stream.unit.policy)
        )

    def submitted(self) -> dict[int, int]:
        """The highest version that this rank will begin of itself, of every tensor in use (E1)."""
        found: dict[int, int] = {}
        for key in [*self.streams, *self._ops]:
            unit = None if self.layout is None else self.layout.unit_of.get(key)
            keys = (key,) if unit is None else tuple(member.key for member in unit.members)
            if key not in found:
                lowest = min(map(self._last, keys))  # a buffer waits for all of its tensors
                packed = [v for v, op in self._ops.get(keys[0], {}).items() if op.mask]
                found.update(dict.fromkeys(keys, max([lowest, *packed])))
        return found

    def consumed(self, target: Mapping[int, int]) -> bool:
        """Whether the sums up to these versions are in, of the tensors that concern us."""
        return all(
            self.base(key) >= version or not self._concerned(key) for key, version in target.items()
        )

    def _concerned(self, key: int) -> bool:
        spec = self.table.get(key)
        return spec is None or self.concerns(spec.policy)

    def concerns(self, policy: Policy) -> bool:
        """Whether this process takes part in rounds of the policy."""
        return any(policy.concerns(rank) for rank in self.ranks if rank not in self.lost)

    def writes(self, policy: Policy) -> bool:
        """Whether it contributes to them."""
        return any(map(policy.writes, self.ranks))

    def reads(self, policy: Policy) -> bool:
        """Whether it gets their sums."""
        return self.concerns(policy) and (policy.kind == SUM or policy.root not in self.ranks)

    def _begun(self, key: int) -> Stream | None:
        """The stream of a tensor's unit, if it has had a round."""
        unit = None if self.layout is None else self.layout.unit_of.get(key)
        return None if unit is None else self.streams.get(unit.key)

    def _last(self, key: int) -> int:
        stream = self._begun(key)
        round_ = None if stream is None else stream.round
        begun = 0 if round_ is None or round_.abandoned else round_.version
        return max(begun, *self._ops.get(key, ()), self.base(key))

    def base(self, key: int) -> int:
        """The last version of a tensor whose sum is in."""
        stream = self._begun(key)
        if stream is not None:
            return stream.base
        if self.plan is None or self.layout is None or key not in self.layout.unit_of:
            return 0
        return self.plan.base(key, self.table)

    def waiting(self) -> list[Op]:
        """Operations that are not complete, oldest first."""
        begun = [op for ops in self._ops.values() for op in ops.values()]
        return sorted([*begun, *self._held], key=lambda op: op.since)

    def longest_wait(self, now: float) -> LongestWait | None:
        """The oldest operation, if it has been open for LONG seconds."""
        begun = (op for ops in self._ops.values() for op in ops.values())
        oldest = min(begun, key=lambda op: op.since, default=None)
        if oldest is None or now - oldest.since < LONG:
            return None
        ranks = (oldest.missing or ())[:MAX_LISTED_RANKS]
        return LongestWait(now - oldest.since, oldest.name[:MAX_NAME_CHARS], ranks)

    def progress(self, op: Op) -> Progress:
        """How far an operation is that waits."""
        stream = self._begun(op.key)
        if stream is None:
            return Progress(op.key, {}, ())
        unit, round_ = stream.unit, stream.round
        if round_ is not None and round_.version == op.version:
            phases = Counter(
                "done" if flight.phase >= Phase.RECEIVED else flight.phase.name.lower()
                for flight in round_.flights
            )
            return Progress(unit.key, dict(phases), ())
        if round_ is not None or self._ops.get(op.key, {}).get(op.version) is not op:
            return Progress(unit.key, {"held": len(unit.slices)}, ())
        lacks = (m.key for m in unit.members if not self._is_submitted(m.key, op.version))
        return Progress(unit.key, {}, tuple(self.table[key].name for key in lacks))

    # -- for the other parts of the core -------------------------------------------------------

    def keys(self) -> list[int]:
        """Tensors of which an operation waits."""
        return list(self._ops)

    def stream(self, key: int) -> Stream | None:
        """The versions of the unit that a tensor belongs to; None before the plan knows it."""
        if self.plan is None or self.layout is None:
            return None
        unit = self.layout.unit_of.get(key)
        if unit is None:
            return None
        stream = self.streams.get(unit.key)
        if stream is None:
            stream = Stream(
                unit,
                self.plan.base(unit.key, self.table),
                writes=self.writes(unit.policy),
                reads=self.reads(unit.policy),
            )
            self.streams[unit.key] = stream
        return stream

    def gathered(self, stream: Stream, version: int) -> tuple[Op, ...]:
        """The operations of a unit's version; none before all of its tensors are handed over."""
        first = self._ops.get(stream.unit.key, {}).get(version)
        if first is None:
            return ()
        if first.mask or len(stream.unit.members) == 1:
            return (first,) if first.ready is None else ()
        if not stream.gather(lambda key: self._is_submitted(key, version)):
            return ()
        return tuple(self._ops[member.key][version] for member in stream.unit.members)

    def _is_submitted(self, key: int, version: int) -> bool:
        op = self._ops.get(key, {}).get(version)
        return op is not None and op.ready is None


def gone_error(
    op: Op, ranks: Iterable[int], policy: Policy | None = None, least: int = 0
) -> PeerLost:
    """An operation waits for ranks that have left. policy: of its tensor. least: the workers
    without which the job does not continue, where it continues without some."""
    who = ", ".join(f"rank {rank}" for rank in sorted(ranks))
    text = f"tensor {op.name!r} version {op.version}: {who} has left the job"
    hint = (
        "all ranks must take equally many steps: stop by a value that all have, such as a mean of "
        "push_pull; those that run out of data first call gradsum.join()"
    )
    if policy is not None and policy.op == STATE:
        text += " before its first push could start this running value"
        hint = "the root pushes it once, and stays until a barrier() that all ranks pass"
    elif least:
        text += f", which goes on with no fewer than {least} workers (--min-workers)"
        hint = "start it again; with a lower --min-workers the others would have gone on"
    return PeerLost(text, peer=who, tensor=op.name, hint=hint)


def refusal_error(op: Op, server: int, record: peer.Nack) -> ProtocolError:
    """A server does not accept an operation's push."""
    why = "a version was skipped" if record.reason == "gap" else record.reason
    return ProtocolError(
        f"server {server} refused tensor {op.name!r} version {record.version}: {why}",
        tensor=op.name,
        peer=f"server {server}",
    )
