"""Tracks the operations that this rank has submitted, and their progress.

The rest of the core reads this state, as do fences (E1), shutdown (E6) and the flight recorder.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from itertools import islice
from typing import Final

from gradsum.errors import GradsumError, PeerLost, ProtocolError
from gradsum.proto import peer
from gradsum.proto.control import LongestWait
from gradsum.proto.limits import MAX_WAIT_NAME, MAX_WAIT_RANKS
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import STATE, SUM, Policy
from gradsum.scheduler.plan.slicing import Layout, Unit
from gradsum.scheduler.plan.table import Table
from gradsum.worker.protocol.events import Action, Complete, Fail
from gradsum.worker.protocol.packed_op import PackedOp, PartOp
from gradsum.worker.protocol.phases import Phase, Trigger
from gradsum.worker.protocol.transfers import Op, Progress, Stream, UnitRound

LONG: Final = 1.0
"""Seconds after which an open operation is reported as a wait. Shorter ones are part of a step."""

MAX_SCANNED: Final = 1024
"""Tensors that a periodic check looks at, so that its cost does not grow with the model."""


class Operations:
    """Tracks a worker's or relay's pending sums and broadcasts, and the progress of each."""

    def __init__(self, rank: int, actions: list[Action]) -> None:
        """Create an empty set that appends completions and failures to ``actions``."""
        self.rank = rank
        self.ranks: tuple[int, ...] = (rank,)  # a relay represents several ranks
        self.lost: tuple[int, ...] = ()  # those of ``ranks`` that were lost
        self.unsure: Container[tuple[int, int]] = ()
        """Slices for which a relay does not know its ranks' current version yet."""
        self.on_first_use: Callable[[Unit], None] = lambda unit: None
        """Called with each unit that gets a stream."""
        self.table = Table()
        self.plan: Plan | None = None
        self.epoch = 0  # of the plan
        self.layout: Layout | None = None
        self.streams: dict[int, Stream] = {}  # by the key of the unit
        self.abandoned_keys: set[int] = set()  # of tensors whose sums this rank no longer wants
        self._ops: dict[int, dict[int, Op]] = {}
        self._paused = False
        self._held: list[Op] = []  # deferred until the fence completes
        self._actions = actions

    # -- begin and end ------------------------------------------------------------------------

    def take(self, op: Op) -> None:
        """Add a pending operation. It starts once all tensors in its buffer have been submitted."""
        self._ops.setdefault(op.key, {})[op.version] = op

    def hold(self, op: Op) -> bool:
        """Defer an operation if this rank is paused for a plan change (E1).

        Return whether it was deferred.
        """
        if self._paused:
            self._held.append(op)
        return self._paused

    def pause(self) -> None:
        """Defer all new operations until the next plan takes effect."""
        self._paused = True

    def is_pause_harmful(self, now: float) -> bool:
        """Return whether a deferred operation must not wait for the pending ones (E10).

        It is more urgent than one of them, or the input of one may be waiting for its result.
        """
        urgency = min((op.priority for op in self._held), default=None)
        return urgency is not None and any(
            urgency < op.priority or (op.ready is not None and now - op.since > LONG)
            for ops in self._ops.values()
            for op in ops.values()
        )

    def resume(self) -> list[Op]:
        """Stop deferring operations.

        Return those to resubmit: the deferred ones, and those that the new plan packs differently.
        """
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
        """Remove a pending operation and queue its Complete action."""
        if not self._remove(op):
            return
        if not isinstance(op, PartOp):
            self._actions.append(Complete(op))
        elif op.merge_outcome():
            self._actions.append(Complete(op.parent))

    def fail(self, op: Op, error: GradsumError) -> None:
        """Remove a pending or deferred operation and queue its Fail action."""
        if not self._remove(op):
            if op not in self._held:
                return
            self._held.remove(op)
        self._actions.append(Fail(op.parent if isinstance(op, PartOp) else op, error))

    def fail_round(self, round_: UnitRound, error: Callable[[Op], GradsumError]) -> None:
        """Fail the operations of one transfer, and all later ones on the same tensors.

        The later ones cannot run, since a tensor's sums complete in order (V2). The sum stays
        pending on the servers.
        """
        round_.error = error
        for member in round_.stream.unit.members:
            for op in list(self._ops.get(member.key, {}).values()):
                self.fail(op, error(op))

    def abandon(self, round_: UnitRound, error: Callable[[Op], GradsumError]) -> None:
        """Fail a transfer that can never complete, and stop sending or requesting its slices."""
        self.fail_round(round_, error)
        round_.abandoned = True
        for flight in round_.flights:
            flight.advance(Trigger.FAIL)

    # -- queries ------------------------------------------------------------------------------

    def idle(self) -> bool:
        """Return whether no operation, transfer or plan change is pending."""
        resting = not self._ops and not self._held and not self._paused
        rounds = (s.round for s in self.streams.values())
        return resting and all(r is None or r.abandoned for r in rounds)

    def is_drained(self) -> bool:
        """Return whether this rank is idle and retains no sum that another rank may still need."""
        return self.idle() and all(
            stream.last is None or stream.unit.policy.op == STATE
            for stream in self.streams.values()
        )

    def broadcasts_delivered(self) -> bool:
        """Return whether all broadcasts from this rank have reached their receivers.

        A plan change must wait for this, because broadcasts are not resent under the new plan.
        """
        return all(
            stream.round is None
            for stream in self.streams.values()
            if stream.unit.policy.kind != SUM and self.writes(stream.unit.policy)
        )

    def is_broadcasting(self) -> bool:
        """Return whether a broadcast from this rank has not reached all receivers, or not begun."""
        specs = map(self.table.get, self._ops)
        return not self.broadcasts_delivered() or any(
            spec is None or (spec.policy.kind != SUM and self.writes(spec.policy)) for spec in specs
        )

    def submitted(self) -> dict[int, int]:
        """Return the sequence number of each tensor's latest fully submitted sum, by tensor key.

        A sum counts if it can start without further submissions from this rank (E1).
        """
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
        """Return whether this rank has received its sums up to the versions in ``target``."""
        return all(
            self.base(key) >= version or not self._concerned(key) for key, version in target.items()
        )

    def _concerned(self, key: int) -> bool:
        if key in self.abandoned_keys:
            return False
        spec = self.table.get(key)
        return spec is None or self.concerns(spec.policy)

    def concerns(self, policy: Policy) -> bool:
        """Return whether this process participates in operations with this policy."""
        return any(policy.concerns(rank) for rank in self.ranks if rank not in self.lost)

    def writes(self, policy: Policy) -> bool:
        """Return whether this process pushes data in operations with this policy."""
        return any(map(policy.writes, self.ranks))

    def reads(self, policy: Policy) -> bool:
        """Return whether this process receives the results of operations with this policy."""
        return self.concerns(policy) and (policy.kind == SUM or policy.root not in self.ranks)

    def _begun(self, key: int) -> Stream | None:
        """Return the transfer state of a tensor's buffer, or None if it has not been used yet."""
        unit = None if self.layout is None else self.layout.unit_of.get(key)
        return None if unit is None else self.streams.get(unit.key)

    def _last(self, key: int) -> int:
        stream = self._begun(key)
        round_ = None if stream is None else stream.round
        begun = 0 if round_ is None or round_.abandoned else round_.version
        return max(begun, *self._ops.get(key, ()), self.base(key))

    def base(self, key: int) -> int:
        """Return the sequence number of the latest sum of a tensor that has arrived."""
        stream = self._begun(key)
        if stream is not None:
            return stream.base
        if self.plan is None or self.layout is None or key not in self.layout.unit_of:
            return 0
        return self.plan.base(key, self.table)

    def waiting(self) -> list[Op]:
        """Return the pending operations, oldest first."""
        begun = [op for ops in self._ops.values() for op in ops.values()]
        return sorted([*begun, *self._held], key=lambda op: op.since)

    def list_oldest(self) -> list[Op]:
        """Return ``waiting()`` for the ``MAX_SCANNED`` tensors that have been pending longest."""
        begun = [op for ops in islice(self._ops.values(), MAX_SCANNED) for op in ops.values()]
        return sorted([*begun, *self._held[:MAX_SCANNED]], key=lambda op: op.since)

    def longest_wait(self, now: float) -> LongestWait | None:
        """Describe the oldest pending operation, or return None if it is younger than LONG."""
        begun = (op for ops in islice(self._ops.values(), MAX_SCANNED) for op in ops.values())
        oldest = min(begun, key=lambda op: op.since, default=None)
        return None if oldest is None else describe_long_wait(oldest, now)

    def progress(self, op: Op) -> Progress:
        """Return the progress of a pending operation, for diagnosing stalls."""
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
        """Return the keys of the tensors that have pending operations."""
        return list(self._ops)

    def is_pending(self, key: int) -> bool:
        """Return whether a tensor has a pending operation."""
        return key in self._ops

    def stream(self, key: int) -> Stream | None:
        """Return the transfer state of a tensor's buffer, creating it on first use.

        Return None if the plan does not include the tensor yet.
        """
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
            self.on_first_use(unit)
        return stream

    def gathered(self, stream: Stream, version: int) -> tuple[Op, ...]:
        """Return the operations of all tensors that share a buffer, for one of its sums.

        Return an empty tuple until all of them are ready. A single tensor need only be partly so.
        """
        first = self._ops.get(stream.unit.key, {}).get(version)
        if first is None:
            return ()
        if first.mask or len(stream.unit.members) == 1:
            return (first,) if first.ready is None or first.staged else ()
        if not stream.gather(lambda key: self._is_submitted(key, version)):
            return ()
        return tuple(self._ops[member.key][version] for member in stream.unit.members)

    def _is_submitted(self, key: int, version: int) -> bool:
        op = self._ops.get(key, {}).get(version)
        return op is not None and op.ready is None


def describe_long_wait(op: Op, now: float) -> LongestWait | None:
    """Describe a pending operation for a heartbeat, or return None if it is younger than LONG."""
    if now - op.since < LONG:
        return None
    return LongestWait(now - op.since, op.name[:MAX_WAIT_NAME], (op.missing or ())[:MAX_WAIT_RANKS])


def gone_error(
    op: Op, ranks: Iterable[int], policy: Policy | None = None, least: int = 0
) -> PeerLost:
    """Build the error for an operation that waits for ranks that have left the job.

    ``least`` is the minimum worker count of an elastic job, or 0.
    """
    who = ", ".join(f"rank {rank}" for rank in sorted(ranks))
    text = f"tensor {op.name!r} version {op.version}: {who} has left the job"
    hint = (
        "all ranks must take the same number of steps: stop on a shared value, such as a mean from "
        "push_pull; ranks that run out of data early must call gradsum.join()"
    )
    if policy is not None and policy.op == STATE:
        text += " before its first push could initialize this running value"
        hint = "push it once on the root rank, then call barrier() on all ranks before exiting"
    elif least:
        text += f", which needs at least {least} workers (--min-workers)"
        hint = "restart the job; a lower --min-workers lets the remaining workers continue"
    return PeerLost(text, peer=who, tensor=op.name, hint=hint)


def refusal_error(op: Op, server: int, record: peer.Nack) -> ProtocolError:
    """Build the error for a push that a server rejected."""
    why = "a version was skipped" if record.reason == "gap" else record.reason
    return ProtocolError(
        f"server {server} refused tensor {op.name!r} version {record.version}: {why}",
        tensor=op.name,
        peer=f"server {server}",
    )
