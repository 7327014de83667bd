"""Timeline: adds spans for slices and for the waits of training threads to the trace.

It observes what passes between the sockets and the core, and changes nothing. The spans of a slice:

- ``queue``: from its submission until it is sent.
- ``push``: until the server has acknowledged its bytes. A slice that is sent
  again remains one push, whose arrow starts at the first copy.
- ``sum``: until its sum has been written.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from gradsum.proto.data import Frame
from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.tracing.trace import Flow, SliceArgs, Span, Trace, WaitArgs, arrow
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import Connected, Records
from gradsum.worker.protocol.handle import NULL_TIMER, Handle, WaitTimer
from gradsum.worker.protocol.transfers import Op, Outcome

Slice = tuple[int, int, int]
"""Key, slice and version."""


class _Push(NamedTuple):
    """The trace record of a sent tensor slice. ``received`` is when it was acknowledged."""

    name: str
    left: float
    args: SliceArgs
    arrow: str
    reads: bool
    received: float | None = None


class Timeline:
    """Records a worker's trace spans. Only the last two methods may be called on any thread."""

    def __init__(self, trace: Trace, clock: Callable[[], float] = time.monotonic) -> None:
        self.trace = trace
        self._clock = clock
        self._open: dict[Slice, _Push] = {}
        self._sent: dict[int, int] = {}  # by server: offset of its connection
        self._in_flight: dict[int, deque[tuple[int, Slice]]] = {}  # by server: end offset and slice

    def observe(
        self, core: Core, incarnation: int, feed: Callable[[Any, float], None]
    ) -> Callable[[Any, float], None]:
        """Return a wrapper of the event handler ``feed`` that traces the transfers of ``core``."""
        self._core, self._incarnation = core, incarnation
        return partial(self._record_event, feed)

    def record_push(self, frame: Frame) -> None:
        """Start the trace span of a data frame that is about to be sent."""
        header, server = frame.header, frame.peer
        self._sent[server] += header.length + FRAME_COST
        if frame.origin is None:
            return
        name, round_ = (header.key, header.slice, header.version), frame.origin.round
        self._in_flight[server].append((self._sent[server], name))
        if name in self._open:
            return
        args, ident = self._identify(frame, "push")
        tensor, now = self._core.table.name(header.key), self._clock()
        self._open[name] = _Push(tensor, now, args, ident, round_.stream.reads)
        if round_.ops:  # a relay has none
            self.trace.add(Span("queue", tensor, max(op.since for op in round_.ops), now, args))

    def _identify(self, frame: Frame, direction: str) -> tuple[SliceArgs, str]:
        header, rank, plan = frame.header, self._core.rank, self._core.plan
        args = SliceArgs(
            key=header.key,
            slice=header.slice,
            version=header.version,
            rank=rank,
            bytes=header.length,
            priority=header.priority,
            server=frame.peer,
            epoch=header.epoch,
        )
        run = "" if plan is None else plan.message.coordinator
        return args, arrow(run, self._incarnation, args, rank, direction)

    def _record_event(self, feed: Callable[[Any, float], None], event: Any, now: float) -> None:
        arrived, ignored = self._clock(), self._core.counters["ignored"]
        feed(event, now)
        if isinstance(event, Connected):
            self._sent[event.server], self._in_flight[event.server] = 0, deque()
        elif isinstance(event, Records):
            self._end_pushes(event.server, arrived)
        elif isinstance(event, Frame):
            self._end_pushes(event.peer, arrived)
            if self._core.counters["ignored"] == ignored:
                self._record_sum(event, arrived)

    def _end_pushes(self, server: int, now: float) -> None:
        in_flight, seen = self._in_flight[server], self._core.links.by_peer[server].lane.seen
        while in_flight and in_flight[0][0] <= seen:
            name = in_flight.popleft()[1]
            push = self._open.get(name)
            if push is not None and push.received is None:
                self._pushed(push, now)
                self._open[name] = push._replace(received=now)
                if not push.reads:  # the root of a broadcast awaits no sum
                    del self._open[name]

    def _record_sum(self, frame: Frame, arrived: float) -> None:
        header = frame.header
        push = self._open.pop((header.key, header.slice, header.version), None)
        start = arrived  # if nothing was pushed, as by the readers of a broadcast
        if push is not None and push.received is not None:
            start = push.received
        elif push is not None:
            self._pushed(push, arrived)
        args, ident = self._identify(frame, "sum")
        name, flow = self._core.table.name(header.key), Flow("f", arrived, "sum", ident)
        self.trace.add(Span("sum", name, start, self._clock(), args, flow))

    def _pushed(self, push: _Push, now: float) -> None:
        flow = Flow("s", push.left, "push", push.arrow)
        self.trace.add(Span("push", push.name, push.left, now, push.args, flow))

    def waited(self, op: Op, start: float) -> None:
        """Record a trace span for a wait on ``op`` that began at ``start``. Thread-safe."""
        args = WaitArgs(op.key, op.version, op.nbytes, op.priority)
        self.trace.add(Span("wait", op.name, start, self._clock(), args))

    def record_hop(self, op: Op) -> None:
        """Record a trace span for a sum in one hop that has just ended. Thread-safe."""
        args = WaitArgs(op.key, op.version, op.nbytes, op.priority)
        self.trace.add(Span("hop", op.name, op.since, self._clock(), args))


class TracedHandle(Handle):
    """A handle that records waits in the timeline."""

    __slots__ = ("_timeline",)

    def __init__(
        self, op: Op, timeout: float, timeline: Timeline, waited: WaitTimer = NULL_TIMER
    ) -> None:
        super().__init__(op, timeout, waited)
        self._timeline = timeline

    def wait(self, timeout: float | None = None) -> Outcome:
        """Wait for the operation, and record a trace span if the call blocks."""
        if self.done():
            return super().wait(timeout)
        start = time.monotonic()
        try:
            return super().wait(timeout)
        finally:
            self._timeline.waited(self.op, start)


def make_handle(op: Op, timeout: float, timeline: Timeline | None, waited: WaitTimer) -> Handle:
    """Create a handle for an operation, which traces its waits if ``timeline`` is given."""
    if timeline is None:
        return Handle(op, timeout, waited)
    return TracedHandle(op, timeout, timeline, waited)
