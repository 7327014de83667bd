"""Ends a wait in Gloo or NCCL for a lost rank, so that torchrun can restart a failed job.

- The job's error names only the first loss, so its survivors call the roll in torch's store.
- A collective of Gloo is made to raise.
- Any other call ends the process, once the script is blocked. After an abort of NCCL, it would go
  on with invalid tensors, and might save them.
- Markers tell the launcher which workers it must not stop yet (deploy/run/busy_workers.py).
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import time
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from gradsum.errors import PeerLost
from gradsum.ranges import format_ranges
from gradsum.settings.node_files import BUSY, STRANDED
from gradsum.system import process_work
from gradsum.worker.compat.c10d import Store
from gradsum.worker.compat.stack import C10D, find_current_frame
from gradsum.worker.data_parallel.backend.open_calls import TRANSFERS, OpenCall, OpenCalls
from gradsum.worker.exchange import gloo
from gradsum.worker.network.job_state import JobState
from gradsum.worker.tensors.lanes import STALL_THREAD

log = logging.getLogger(__name__)

INTERVAL: Final = 1.0
SILENCE: Final = 25.0
"""Seconds after which a rank that misses the roll call is lost. No wait is ended earlier."""
BLOCKED_CHECKS: Final = 10
"""The checks in a row that must find a script at the same instruction."""

_POLL_SECONDS: Final = 0.02  # torch sleeps for less while it waits for a GPU
_ROLL: Final = "lost ranks/roll"
_CLOSE_SECONDS: Final = 1.0


class WatchedGroup:
    """The calls of a process group, and the plain group through which its Gloo is disconnected."""

    def __init__(self, plain: Any, calls: OpenCalls) -> None:
        self._plain = plain
        self.calls = calls
        self.peers = calls.peers
        self.is_disconnected = False

    def disconnect_gloo(self) -> None:
        """Make Gloo's calls raise."""
        if not self.is_disconnected:
            self.is_disconnected = True
            thread = threading.Thread(
                target=gloo.disconnect, args=(self._plain,), name="gradsum-disconnect", daemon=True
            )
            with suppress(RuntimeError):  # no thread starts during finalization
                thread.start()
                thread.join(_CLOSE_SECONDS)  # a backend that connects on demand may block


class LossWatch:
    """Watches a default group and its subgroups, on a thread that acts once the job has failed."""

    def __init__(
        self, job: JobState, folder: str | None, store: Store, machines: dict[int, bytes]
    ) -> None:
        self._job, self._store, self._machines = job, store, machines
        self._folder, self._busy = folder, f"{BUSY}{os.getpid()}"
        self._groups: weakref.WeakSet[WatchedGroup] = weakref.WeakSet()
        self._heard: dict[int, float] = {}
        self._position: object = None
        self._blocked_checks = 0
        self._stopped = threading.Event()
        self._roll: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread. It holds this object weakly, so that the store ends with its groups."""
        args = weakref.ref(self), self._job
        threading.Thread(target=_watch, args=args, name=STALL_THREAD, daemon=True).start()
        atexit.register(_close, weakref.ref(self))

    def add_group(self, group: WatchedGroup) -> None:
        """Watch a group for as long as the caller keeps it alive."""
        self._groups.add(group)

    def run(self) -> None:
        """Check the calls of a failed job until the process exits."""
        self._heard = dict.fromkeys(self._machines, time.monotonic())
        roll = threading.Thread(target=self._call_roll, name="gradsum-roll", daemon=True)
        with suppress(RuntimeError):  # the interpreter is exiting
            roll.start()
            self._roll = roll
        start = time.monotonic()
        self._stopped.wait(SILENCE / 2)  # the markers precede the errors that other ranks cause
        while not self._stopped.wait(INTERVAL):
            now = time.monotonic()
            self.check_calls(self.find_lost(now) if now - start > SILENCE else set())

    def close(self) -> None:
        """Prepare the exit, at which Gloo would wait for its calls."""
        self._stopped.set()
        for group in list(self._groups):
            self.disconnect_if_incomplete(group)
        if self._roll is not None:  # a call of the store that returns later aborts the process
            self._roll.join(INTERVAL)
            self._mark(self._busy, is_set=False)

    def _mark(self, name: str, is_set: bool = True) -> None:
        with suppress(OSError):
            if self._folder and is_set:
                Path(self._folder, name).touch()
            elif self._folder:
                Path(self._folder, name).unlink()

    def _call_roll(self) -> None:
        with suppress(RuntimeError):  # the store's host has ended
            # A script that waits for a key blocks its own connection.
            store: Any = self._store.clone() if hasattr(self._store, "clone") else self._store
            read = 0
            while not self._stopped.wait(INTERVAL):
                store.append(_ROLL, f"{self._job.rank} ")
                roll = store.get(_ROLL)
                self._heard |= dict.fromkeys(map(int, roll[read:].split()), time.monotonic())
                read = len(roll)

    def find_lost(self, now: float) -> set[int]:
        """Return the ranks that the job's error names, or that miss the roll call."""
        failure, machines, own = self._job.failure, self._machines, self._job.rank
        named = failure.peer if isinstance(failure, PeerLost) else None
        lost = {rank for rank in machines if named == f"worker {rank}"}
        asked = self._heard.get(own, now)
        if now - asked > SILENCE:  # the store, on the machine of rank 0, is lost too
            places = {machines[rank] for rank in (0, *lost)} - {machines[own]}
            lost |= {rank for rank in machines if machines[rank] in places}
        return lost | {rank for rank, heard in self._heard.items() if asked - heard > SILENCE}

    def disconnect_if_incomplete(self, group: WatchedGroup) -> None:
        """Disconnect a group that has lost a rank, for which Gloo's shutdown would wait."""
        if group.peers & self.find_lost(time.monotonic()):
            group.disconnect_gloo()

    def check_calls(self, lost: set[int]) -> None:
        """Fail the collectives of Gloo that need lost ranks, and exit if a wait for them lasts."""
        calls = {call: it for it in list(self._groups) for call in it.calls.list_forwarded()}
        stuck = [call for call in calls if _needs(call, lost)]
        if calls:
            self._mark(STRANDED)
        for call in stuck:
            if call.uses_gloo and call.method not in TRANSFERS and not calls[call].is_disconnected:
                self._report(call, lost, "the call fails")
                calls[call].disconnect_gloo()
        position = _find_position({call.thread for call in stuck})
        is_blocked = position is not None and (position, stuck) == self._position
        self._position = position, stuck
        self._blocked_checks = self._blocked_checks + 1 if is_blocked else 0
        is_idle = self._blocked_checks >= BLOCKED_CHECKS and not _awaits_survivor(list(calls), lost)
        self._mark(self._busy, is_set=not is_idle)
        if not is_idle:
            return
        if not calls:  # the script may have kept only a call's future
            for group in list(self._groups):
                if group.peers & lost:
                    self._mark(STRANDED)
                    group.disconnect_gloo()
        elif stuck:
            self._report(stuck[0], lost, "it exits")
            os._exit(1)

    def _report(self, call: OpenCall, lost: set[int], outcome: str) -> None:
        log.error(
            "rank %d waits in %s for lost rank %s, so %s and the job can restart. The cause: %s",
            self._job.rank,
            call.method.strip("_"),
            format_ranges(sorted(call.peers & lost)),
            outcome,
            self._job.failure,
        )


def _needs(call: OpenCall, lost: set[int]) -> bool:
    """Return whether a call cannot complete without some of these ranks."""
    return call.peers <= lost if call.method == "recv_anysource" else bool(call.peers & lost)


def _awaits_survivor(calls: list[OpenCall], lost: set[int]) -> bool:
    """Return whether the script waits for ranks that remain, as in a save among them."""
    if not any(_needs(call, lost) for call in calls):
        return bool(calls)
    latest = max(calls, key=lambda call: call.since)
    if not latest.uses_gloo or _needs(latest, lost):  # a stream also waits for its earlier calls
        return False
    frame = find_current_frame(latest.thread)
    return frame is not None and frame.f_globals.get("__name__") == C10D


def _find_position(callers: set[int]) -> object:
    """Return where the main thread and these others are, or None if none can be waiting in torch.

    A wait for a GPU can hide in any operator. Reading or writing also changes the position.
    """
    position, may_wait = [], False
    for thread in threading.enumerate():
        is_caller = thread.ident in callers and not thread.name.startswith("gradsum-")
        if not is_caller and thread is not threading.main_thread():
            continue
        if (frame := find_current_frame(thread.ident or 0)) is None:
            continue
        task = Path(f"/proc/self/task/{thread.native_id}")
        work = process_work.read_task(task)
        if work.awaits_storage or process_work.read_sleep(task) > _POLL_SECONDS:
            return None
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        may_wait |= package not in sys.stdlib_module_names
        position.append((id(frame), frame.f_lasti, work.nbytes))
    return position if may_wait else None


def _watch(reference: weakref.ref[LossWatch], job: JobState) -> None:
    job.ended.wait()
    if job.failure is not None and (watch := reference()) is not None:
        watch.run()


def _close(reference: weakref.ref[LossWatch]) -> None:
    if (watch := reference()) is not None:
        watch.close()
