"""Timeline: adds spans for slices and for the waits of training threads to the trace.

It observes what passes between the sockets and the core, and changes nothing. The spans of a slice:

- ``queue``: from its submission until it is sent.
- ``push``: until the server's receipt, or until the sum if that arrives first. A slice that is sent
  again remains one push, whose arrow starts at the first copy.
- ``sum``: until its sum has been written.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from gradsum.proto import peer
from gradsum.trace import Flow, SliceArgs, Span, Trace, WaitArgs, arrow
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import SendPush, SumFrame
from gradsum.worker.protocol.handle import NOWHERE, Handle, Waited
from gradsum.worker.protocol.rounds import Op, Outcome

Slice = tuple[int, int, int]
"""Key, slice and version."""


class _Push(NamedTuple):
    """A slice that was sent. received: when its receipt arrived."""

    name: str
    left: float
    args: SliceArgs
    arrow: str
    reads: bool
    received: float | None = None


class Timeline:
    """Used by the I/O thread only, except for ``waited``."""

    def __init__(self, trace: Trace, clock: Callable[[], float] = time.monotonic) -> None:
        self.trace = trace
        self._clock = clock
        self._open: dict[Slice, _Push] = {}

    def leaves(self, push: SendPush, run: str) -> None:
        """A push is about to be sent. run: identifies the run of the job."""
        header, round_ = push.header, push.flight.round
        if not round_.ops:
            return
        tensor = round_.ops[0].name
        sent = self.sent(push, run, tensor, reads=round_.stream.unit.policy.reads(header.rank))
        if sent is not None:
            since = max(op.since for op in round_.ops)
            self.trace.add(Span("queue", tensor, since, sent.left, sent.args))

    def sent(self, push: SendPush, run: str, tensor: str, *, reads: bool) -> _Push | None:
        """Begin the span of a push; None for a repetition. reads: whether its sum will arrive."""
        header = push.header
        name = (header.key, header.slice, header.version)
        if name in self._open:
            return None
        args = SliceArgs(
            *name, header.rank, header.length, header.priority, push.server, header.epoch
        )
        ident = arrow(run, header.incarnation, args, header.rank, "push")
        self._open[name] = _Push(tensor, self._clock(), args, ident, reads)
        return self._open[name]

    def heard(self, records: Iterable[Any]) -> None:
        """Control records have arrived. The receipts among them end pushes."""
        now = self._clock()
        for record in records:
            if isinstance(record, peer.Receipt):
                name = (record.key, record.slice, record.version)
                push = self._open.get(name)
                if push is not None and push.received is None:
                    self._pushed(push, now)
                    self._open[name] = push._replace(received=now)
                    if not push.reads:  # the root of a broadcast awaits no sum
                        del self._open[name]

    def _pushed(self, push: _Push, now: float) -> None:
        flow = Flow("s", push.left, "push", push.arrow)
        self.trace.add(Span("push", push.name, push.left, now, push.args, flow))

    def takes(self, event: SumFrame, core: Core, run: str, feed: Callable[[Any], None]) -> None:
        """Pass a sum to the core with ``feed``, and record it unless the core ignores it."""
        arrived, ignored = self._clock(), core.counters["ignored"]
        feed(event)
        if core.counters["ignored"] != ignored:
            return
        header = event.header
        args = SliceArgs(
            header.key,
            header.slice,
            header.version,
            header.rank,
            header.length,
            header.priority,
            event.server,
            header.epoch,
        )
        push = self._open.pop((header.key, header.slice, header.version), None)
        start = arrived  # if nothing was pushed, as by the readers of a broadcast
        if push is not None and push.received is not None:
            start = push.received
        elif push is not None:
            self._pushed(push, arrived)
        name = core.table[header.key].name
        flow = Flow("f", arrived, "sum", arrow(run, header.incarnation, args, header.rank, "sum"))
        self.trace.add(Span("sum", name, start, self._clock(), args, flow))

    def waited(self, op: Op, start: float) -> None:
        """A training thread has waited for an operation since ``start``. Any thread may call it."""
        args = WaitArgs(op.key, op.version, op.nbytes, op.priority)
        self.trace.add(Span("wait", op.name, start, self._clock(), args))


class WatchedHandle(Handle):
    """A handle that records waits in the timeline."""

    __slots__ = ("_timeline",)

    def __init__(
        self, op: Op, timeout: float, timeline: Timeline, waited: Waited = NOWHERE
    ) -> None:
        super().__init__(op, timeout, waited)
        self._timeline = timeline

    def wait(self, timeout: float | None = None) -> Outcome:
        """See ``Handle.wait``. Only waits that block are recorded."""
        if self.done():
            return super().wait(timeout)
        start = time.monotonic()
        try:
            return super().wait(timeout)
        finally:
            self._timeline.waited(self.op, start)


def handle_of(op: Op, timeout: float, timeline: Timeline | None, waited: Waited) -> Handle:
    """The handle of an operation. timeline: None if there is no trace."""
    if timeline is None:
        return Handle(op, timeout, waited)
    return WatchedHandle(op, timeout, timeline, waited)
