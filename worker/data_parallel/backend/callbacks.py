"""Runs the callbacks that a script adds to the futures of calls, which may start collectives.

NCCL's future is complete at once, so its callbacks run on the script's thread, in the program's
order. For GPU tensors, ``get_future`` therefore waits for the sum.

Gloo runs callbacks on threads of its own, where they may block. So does ``CallbackThreads``, but in
the order of the futures, which is the same on all ranks. A callback's collective can still race
with one of the script's. Ranks could then pair different calls, so the job fails instead.
"""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Hashable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import GradsumError, MismatchError, StallTimeout
from gradsum.worker.data_parallel.backend.work import BackgroundWork, is_own_thread
from gradsum.worker.interfaces import Session
from gradsum.worker.network.job_state import DriftError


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
        previous: The ``ended`` of the group's previous future.
    """

    owner: CallbackThreads
    time: int
    own: torch.futures.Future[Any]
    start: torch.futures.Future[Any]
    limit: float
    previous: threading.Event
    ended: threading.Event = field(default_factory=threading.Event)


class _Start(NamedTuple):
    """When a call was started, and by the callbacks of which group, if any."""

    time: int
    owner: CallbackThreads | None


class _ThreadState(threading.local):
    turn: _Turn | None = None


_thread: Final = _ThreadState()
_clock: Final = itertools.count()
_lock: Final = threading.RLock()
_open_turns: Final[set[_Turn]] = set()
_last_starts: Final[dict[Hashable, _Start]] = {}  # by group and kind, while any turn is open


def wait_for_future(work: BackgroundWork) -> torch.futures.Future[Any]:
    """Wait for a sum, and return its completed future."""
    future = work.follow_outputs()
    if not is_own_thread():
        work.wait()
        future.wait()
    return future


class CallbackThreads:
    """Completes the futures of one group's calls, each after the callbacks of the previous one."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._waiting: deque[_Turn] = deque()  # for their own calls, or for earlier ones
        self._last_ended = threading.Event()
        self._last_ended.set()
        # The second thread waits for the first, and so gives a callback that blocks a deadline.
        self._threads = ThreadPoolExecutor(2, "callbacks-of-gradsum")

    def create_future(self, work: BackgroundWork) -> torch.futures.Future[Any]:
        """Return a future of a call, whose callbacks may block and start collectives."""
        own = work.follow_outputs()
        if _thread.turn is not None:  # a turn would come only after the running callback
            with suppress(RuntimeError):  # the future keeps the error
                own.wait()
            return own
        devices: list[Any] = list({it.device for it in work.result() if not it.is_cpu})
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
            turn = _Turn(self, next(_clock), own, start, limit, self._last_ended)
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
        with _lock:
            for kind in kinds:
                last = _last_starts.get((self, kind))
                if turn and last and last.time > turn.time and last.owner is not owner:
                    error = _RaceError(
                        "a collective in the callback of a future has raced with another "
                        "call of its process group, so ranks could exchange the data of the two",
                        hint="wait() for that future before the next collective, or give the "
                        "callback a process group of its own",
                    )
                    self._session.fail(error)
                    raise error.renew()
                _last_starts[self, kind] = _Start(next(_clock), owner)

    def close(self) -> None:
        """End the threads after the callbacks that are due."""
        self._threads.shutdown(wait=False)


def _run_turn(turn: _Turn) -> None:
    _thread.turn = turn
    try:
        turn.start.set_result(turn.previous.wait(turn.limit))
    finally:
        _thread.turn = None
        with _lock:
            turn.ended.set()
            _open_turns.discard(turn)
            if not _open_turns:
                _last_starts.clear()
