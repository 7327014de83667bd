"""Timeline of a server process: turns its frames into trace spans.

It observes what passes between sockets and engine and changes nothing. The spans are:

- ``add``: a contribution, from its arrival until the engine has handled it;
- ``gather``: a slice, from its first contribution until its sum is complete;
- ``queue``: a sum, until it is sent to a reader;
- ``reply``: the socket's send call.

The engine's counters tell whether a frame counted; duplicate and rejected frames are not shown.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, Protocol

from gradsum.proto.control import Welcome
from gradsum.proto.data import Frame, Header
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Action, Adopt, Event, Reset
from gradsum.tracing.trace import Flow, SliceArgs, Span, Trace, arrow


class Stepper(Protocol):
    """The interface of a server's or relay's protocol state machine, as needed for tracing."""

    def step(self, event: Event, now: float) -> list[Action]:
        """Process an event and return the resulting actions."""


KEPT: Final = 2  # versions of a slice in progress: one complete and still needed, one open


class _RoundTimes:
    """Trace state for one sum of a slice: start and completion times, and the peers traced."""

    __slots__ = ("complete", "first", "readers", "writers")

    def __init__(self, first: float) -> None:
        self.first = first
        self.complete: float | None = None
        self.writers: set[int] = set()
        self.readers: set[int] = set()


class Timeline:
    """Records the trace spans of one server or relay process. Not thread-safe."""

    def __init__(
        self, trace: Trace, engine: Engine, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.trace = trace
        self._engine = engine
        self._clock = clock
        self._rounds: dict[tuple[int, int, int], _RoundTimes] = {}
        self._early: list[tuple[Header, int, float]] = []  # frames before their plan

    def step(self, frame: Frame, now: float, stepper: Stepper | None = None) -> list[Action]:
        """Pass a data frame to ``stepper`` (by default the engine) and record its trace spans."""
        arrived, before = self._clock(), dict(self._engine.counters)
        actions = (stepper or self._engine).step(frame, now)
        after, end = self._engine.counters, self._clock()
        self._flush_early(end)
        if after["pushes"] > before["pushes"] or after["parked"] > before["parked"]:
            self._record_push(frame.header, frame.peer, arrived, end)
        if after["sums"] > before["sums"]:
            self._record_completion(frame.header, end)
        return actions

    def _record_push(self, header: Header, rank: int, arrived: float, end: float) -> None:
        round_ = self._round(header, arrived)
        plan = self._engine.plan
        early = plan is None or header.epoch > plan.epoch
        if early or self._engine.state.unit(header.key) is None:
            self._early.append((header, rank, arrived))
            return
        if rank in round_.writers:  # arrived before its plan and was retransmitted
            return
        round_.writers.add(rank)
        args = self._args(header, rank)
        flow = Flow("f", arrived, "push", self._arrow(rank, args, "push"))
        self.trace.add(Span("add", self._name(header), arrived, end, args, flow))

    def _record_completion(self, header: Header, end: float) -> None:
        round_ = self._round(header, end)
        if round_.complete is None:
            round_.complete = end
            self.trace.add(
                Span("gather", self._name(header), round_.first, end, self._args(header, None))
            )

    def sends(self, frame: Frame, send: Callable[[Frame], None]) -> None:
        """Send a sum with ``send`` and trace it. A retransmission gets a span but no flow arrow."""
        header, rank = frame.header, frame.peer
        start = self._clock()
        self._flush_early(start)
        send(frame)
        end = self._clock()
        self._record_completion(header, start)  # a new plan or join() may have completed it
        round_ = self._round(header, start)
        args, name, flow = self._args(header, rank), self._name(header), None
        if rank not in round_.readers:
            round_.readers.add(rank)
            self.trace.add(Span("queue", name, round_.complete or start, start, args))
            flow = Flow("s", start, "sum", self._arrow(rank, args, "sum"))
        self.trace.add(Span("reply", name, start, end, args, flow))

    def follow(self, event: Event, welcome: Welcome | None) -> None:
        """Set the trace's server number on a new plan, and clear the state when a job finishes."""
        if isinstance(event, Adopt) and welcome is not None:
            self.trace.number = welcome.rank
        elif isinstance(event, Reset):
            self._rounds.clear()
            self._early.clear()

    def _flush_early(self, end: float) -> None:
        """Trace the pushes that arrived before their plan, if that plan is now known."""
        early, self._early = self._early, []
        for header, rank, arrived in early:
            self._record_push(header, rank, arrived, end)

    def _round(self, header: Header, now: float) -> _RoundTimes:
        key, index, version = header.key, header.slice, header.version
        round_ = self._rounds.get((key, index, version))
        if round_ is None:
            self._rounds.pop((key, index, version - KEPT), None)
            round_ = self._rounds[key, index, version] = _RoundTimes(now)
        return round_

    def _name(self, header: Header) -> str:
        return self._engine.table[header.key].name

    def _args(self, header: Header, rank: int | None) -> SliceArgs:
        return SliceArgs(
            header.key,
            header.slice,
            header.version,
            rank,
            header.length,
            header.priority,
            self.trace.number or 0,
            header.epoch,
        )

    def _arrow(self, rank: int, args: SliceArgs, direction: str) -> str:
        plan = self._engine.plan
        run = "" if plan is None else plan.message.coordinator
        return arrow(run, 0 if plan is None else plan.incarnation(rank), args, rank, direction)
