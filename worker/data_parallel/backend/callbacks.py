"""Runs the callbacks that a script adds to the futures of calls, which may start collectives.

NCCL's future is complete at once, so its callbacks run on the script's thread, in the program's
order. For GPU tensors, adding a callback therefore waits for the sum.

Gloo runs callbacks on threads of its own, where they may block. So does ``CallbackThreads``, but in
the order of the futures, which is the same on all ranks. A callback's collective can still race
with one of the script's. Ranks could then pair different calls, so the job fails instead.
These threads also run what torch's C++ code adds to a future on GPUs, as in ``collect_all``.
"""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import GradsumError, MismatchError, StallTimeout
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.compat.stack import locate_caller
from gradsum.worker.data_parallel.backend.work import BackgroundWork, is_own_thread
from gradsum.worker.interfaces import Session
from gradsum.worker.network.job_state import DriftError
from gradsum.worker.tensors.accelerators import get_module


class _RaceError(DriftError):
    """Makes the process exit with 1 even if a call has raised it, since a future may hide that."""

    def renew(self) -> GradsumError:
        return MismatchError(self.message, hint=self.hint)


@dataclass(eq=False)
class _Turn:
    """The future that a script has got for a call.

    Attributes:
        time: The value of ``_clock`` at which the script got it.
        start: Completes it. The value tells whether the earlier callbacks have ended in time.
        is_on_gpu: Whether its callbacks need NCCL's order, which spans all groups.
        previous: The ``ended`` of the group's previous future.
    """

    owner: CallbackThreads
    time: int
    own: torch.futures.Future[Any]
    start: torch.futures.Future[Any]
    limit: float
    devices: list[Any]
    is_on_gpu: bool
    previous: threading.Event
    ended: threading.Event = field(default_factory=threading.Event)


class _Start(NamedTuple):
    """When a call was started, and by the callbacks of which group, if any."""

    time: int
    owner: CallbackThreads | None


class _ThreadState(threading.local):
    turn: _Turn | None = None


_ANY_CALL: Final = "any call of any group"

_thread: Final = _ThreadState()
_clock: Final = itertools.count()
_lock: Final = threading.RLock()
_open_turns: Final[set[_Turn]] = set()
_last_starts: Final[dict[Hashable, _Start]] = {}  # by group and kind, while any turn is open


class _GpuFuture(torch.futures.Future[Any]):
    """A future that waits wherever a script can rely on NCCL's being complete at once."""

    def __init__(self, work: BackgroundWork, source: torch.futures.Future[Any]) -> None:
        super().__init__(devices=work.list_devices())
        self._work: BackgroundWork | None = work  # until it has succeeded
        source.add_done_callback(self._complete)

    def _complete(self, source: torch.futures.Future[Any]) -> None:
        try:
            value = source.wait()
        except RuntimeError as error:
            self.set_exception(error)
            return
        self._work = None
        self.set_result(value)

    def wait(self) -> Any:
        if (work := self._work) is not None:
            work.wait()  # tells the group's order if the script gets an error
        return super().wait()

    def value(self) -> Any:
        self.wait()
        return super().value()

    def then(
        self, callback: Callable[[torch.futures.Future[Any]], Any]
    ) -> torch.futures.Future[Any]:
        self.wait()
        return super().then(callback)

    def add_done_callback(self, callback: Callable[[torch.futures.Future[Any]], None]) -> None:
        self.wait()
        super().add_done_callback(callback)


class CallbackThreads:
    """Completes the futures of one group's calls, each after the callbacks of the previous one.

    Attributes:
        has_hook: Whether a DDP model of the group has a communication hook.
    """

    def __init__(self, session: Session) -> None:
        self.has_hook = False
        self._session = session
        self._waiting: deque[_Turn] = deque()  # for their own calls, or for earlier ones
        self._last_ended = threading.Event()
        self._last_ended.set()
        # The second thread waits for the first, and so gives a callback that blocks a deadline.
        self._threads = ThreadPoolExecutor(2, "callbacks-of-gradsum")

    def serve_gpu_call(self, work: BackgroundWork) -> None:
        """Give a call on GPUs, which is being started, a future whose callbacks act like NCCL's."""
        work.create_script_future = partial(self._create_gpu_future, locate_caller())

    def _create_gpu_future(
        self, starter: object, work: BackgroundWork
    ) -> torch.futures.Future[Any]:
        if is_own_thread():
            return work.follow_outputs()
        # C++ code would see neither a Python future's error, nor its methods. And a hook of DDP is
        # about to add a callback, which must keep its place even if it uses collect_all().
        if starter != locate_caller() and not (self.has_hook and is_in_backward()):
            return _GpuFuture(work, self.create_future(work, is_on_gpu=True))
        work.wait()
        future = work.follow_outputs()
        future.wait()
        return future

    def create_future(
        self, work: BackgroundWork, *, is_on_gpu: bool = False
    ) -> torch.futures.Future[Any]:
        """Return a future of a call, whose callbacks may block and start collectives."""
        own = work.follow_outputs()
        if _thread.turn is not None:  # a turn would come only after the running callback
            with suppress(RuntimeError):  # the future keeps the error
                own.wait()
            return own
        devices = work.list_devices()
        start: torch.futures.Future[Any] = torch.futures.Future(devices=devices)
        limit = self._session.settings.stall_timeout

        def finish(started: torch.futures.Future[Any]) -> Any:
            if not started.value():
                raise StallTimeout(
                    f"a callback of an earlier future has not returned after {limit:g} s",
                    hint="a callback must not wait for the future of a later call",
                )
            return own.wait()

        future = start.then(finish)
        with _lock:
            if own.done() and self._last_ended.is_set():
                start.set_result(True)
                return future
            turn = _Turn(
                self, next(_clock), own, start, limit, devices, is_on_gpu, self._last_ended
            )
            self._last_ended = turn.ended
            self._waiting.append(turn)
            _open_turns.add(turn)
        own.add_done_callback(self._submit_ready)
        return future

    def _submit_ready(self, _: object) -> None:
        refused = []
        with _lock:
            while self._waiting and self._waiting[0].own.done():
                turn = self._waiting.popleft()
                try:
                    self._threads.submit(_run_turn, turn)
                except RuntimeError:  # the group has been destroyed, or the interpreter is exiting
                    refused.append(turn)
        for turn in refused:
            _run_turn(turn)

    def record_call(self, kinds: Iterable[Hashable]) -> None:
        """Record a collective of this group, which ranks match by its number in each of ``kinds``.

        Fail the job if it comes from a callback, and that number depends on when a result arrives.
        """
        if not _open_turns:
            return
        turn = _thread.turn
        owner = None if turn is None else turn.owner
        keys: list[Hashable] = [(self, kind) for kind in kinds]
        with _lock:
            if turn is not None:
                self._require_no_race(turn, [_ANY_CALL] if turn.is_on_gpu else keys)
            _last_starts.update(dict.fromkeys([*keys, _ANY_CALL], _Start(next(_clock), owner)))

    def _require_no_race(self, turn: _Turn, keys: list[Hashable]) -> None:
        for last in filter(None, map(_last_starts.get, keys)):
            if last.time > turn.time and last.owner is not turn.owner:
                error = _RaceError(
                    "a collective in the callback of a future has raced with another call, so "
                    "ranks could exchange the data of the two",
                    hint="wait() for that future before the next collective",
                )
                self._session.fail(error)
                raise error.renew()

    def close(self) -> None:
        """End the threads after the callbacks that are due."""
        self._threads.shutdown(wait=False)


def _run_turn(turn: _Turn) -> None:
    _thread.turn = turn
    try:
        for device in turn.devices:  # a new thread would create a context on GPU 0
            get_module(device.type).set_device(device)
        turn.start.set_result(turn.previous.wait(turn.limit))
    finally:
        _thread.turn = None
        with _lock:
            turn.ended.set()
            _open_turns.discard(turn)
            if not _open_turns:
                _last_starts.clear()
