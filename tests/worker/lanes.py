"""A device that is this CPU: copies are counted, and late for all who do not ask as they must.

What leaves is copied when it has been asked for ``polls`` times; what lands is copied when somebody
says that his work waits for the lane. So a push that does not wait pushes garbage, and a result
that is read too early holds what was there before. As on a device, a lane does its work in order.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
import torch

from gradsum.worker.tensors import lanes

GARBAGE = 0x5A


class Mark:
    """What the caller has started so far: a CPU has done it, unless there is a ``stream``."""

    def __init__(self, stream: Lane | None = None) -> None:
        self._end = stream and stream.start(lambda: None, ())

    def done(self) -> bool:
        return self._end is None or self._end.done()

    def wait(self) -> None:
        self.run()

    def run(self) -> None:
        """The device comes to this point."""
        if self._end is not None:
            self._end.run()


class LatePoint:
    """The end of some work on a lane."""

    def __init__(self, lane: Lane, work: Callable[[], None], after: Sequence[Any]) -> None:
        self._lane = self.stream = lane
        self._work = work
        self._after = after
        self._polls = lane.polls
        self.over = False

    def run(self) -> None:
        """The device comes to this point."""
        self._lane.run(self)

    def finish(self) -> None:
        for point in self._after:
            point.run()
        with torch.inference_mode():
            self._work()
        self._work, self._after, self.over = lambda: None, (), True

    def done(self) -> bool:
        self._polls -= 1
        if self._polls <= 0:
            self.run()
        return self.over

    def wait(self) -> None:
        """The host blocks until then."""
        self._lane.waits += not self.over
        self.run()


class Lane:
    """Work in the order in which it was started. Ranks that are threads share the device."""

    def __init__(self, polls: int, lock: threading.RLock) -> None:
        self.polls = polls
        self.lock = lock
        self.copies = 0
        self.waits = 0
        self._points: list[LatePoint] = []

    def start(self, work: Callable[[], None], after: Sequence[Any]) -> LatePoint:
        with self.lock:
            self._points.append(LatePoint(self, work, after))
            return self._points[-1]

    def run(self, last: LatePoint) -> None:
        with self.lock:
            while not last.over:
                self._points.pop(0).finish()


class LateLanes:
    """See the top of the file. allocations: of pinned memory. memory: what is left of it. waits: of
    the host for the device."""

    def __init__(self, polls: int = 3) -> None:
        lock = threading.RLock()
        self.out = Lane(polls, lock)
        self.back = Lane(polls, lock)
        self.stream: Lane | None = None
        """Where the caller's kernels run, if these are late, too."""
        self.allocations = 0
        self.memory: weakref.WeakSet[torch.Tensor] = weakref.WeakSet()
        self._working: Lane | None = None

    @property
    def waits(self) -> int:
        return self.out.waits + self.back.waits

    def allocate_pinned(self, nbytes: int) -> torch.Tensor:
        self.allocations += 1
        memory = torch.full((nbytes,), GARBAGE, dtype=torch.uint8, device="cpu")
        self.memory.add(memory)
        return memory

    def record_event(self) -> Mark:
        return Mark(self.stream)

    def run_outbound(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Any]
    ) -> LatePoint:
        assert uses, "nothing reserves the memory that the copy reads"
        assert any(isinstance(point, Mark) for point in after), "nothing waits for the kernels"
        return self.out.start(lambda: self._counting(self.out, work), after)

    def run_inbound(
        self, work: Callable[[], None], uses: Sequence[torch.Tensor], after: Sequence[Any]
    ) -> LatePoint:
        return self.back.start(lambda: self._counting(self.back, work), after)

    def _counting(self, lane: Lane, work: Callable[[], None]) -> None:
        outer, self._working = self._working, lane
        work()
        self._working = outer

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        assert self._working is not None, "a copy outside the lanes"
        assert target.dtype == source.dtype, "the host would cast"
        self._working.copies += 1
        target.copy_(source)

    @contextlib.contextmanager
    def inbound_stream(self) -> Iterator[None]:
        yield

    def wait_event(self, end: Any, tensor: torch.Tensor) -> None:
        end.run()


def everywhere(patch: pytest.MonkeyPatch) -> LateLanes:
    """All tensors are on such a device from now on."""
    made = LateLanes()
    patch.setattr(lanes, "lanes_of", lambda device: made)
    return made
