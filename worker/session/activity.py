"""Tells a rank that hangs from one that saves, loads, uploads or evaluates slowly (E11).

- The *foreground* is the training thread, and the threads, child processes and connections that
  began after its last step. Any byte that they move is progress.
- Everything older may be a tracker or a heartbeat, so it has to keep up a rate.
- Processor time counts from a small share on, which polling stays below.
- A sleep that ends before ``stall_timeout`` is taken to be on purpose, and its length is deducted.
- Waiting in one collective of torch is no progress, although a GPU's driver spins meanwhile.
"""

from __future__ import annotations

import threading
import time
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

from gradsum.system import process_work
from gradsum.system.process_work import Work
from gradsum.worker.compat.stack import find_current_frame
from gradsum.worker.network.job_state import JobState

INTERVAL: Final = 1.0
"""Seconds between two samples. It grows to ten times that for a rank that stays quiet."""

_MIN_SHARE: Final = 0.02  # of a processor
_MIN_BACKGROUND_RATE: Final = 16 << 10  # bytes/s
_MIN_MACHINE_RATE: Final = 256 << 10  # bytes/s, while the foreground waits for a file system
_COLLECTIVES: Final = "torch.distributed.distributed_c10d"


class _Sample(NamedTuple):
    """The work of everything in this process but gradsum, by a task's ID or a socket's name."""

    time: float
    work: dict[int | str, Work]
    foreground: set[int | str]
    reaped: float
    machine: int


class ActivityMonitor:
    """Keeps ``job.quiet`` and ``job.still`` up to date, from a thread of its own."""

    def __init__(self, job: JobState, stall_timeout: float) -> None:
        self._job, self._stall_timeout = job, stall_timeout
        self.follow_thread()
        self._is_started = False
        self._sampled = self._progressed = self._ran = time.monotonic()
        self._own = Work()  # of the training thread, at the last sample
        self._first: _Sample | None = None  # since the last progress
        self._sleep = 0.0  # the longest since then
        self._collective: FrameType | None = None
        self._old_sockets: set[str] = set()
        self._listed: tuple[float, set[str]] | None = None  # old, once another step follows

    def follow_thread(self) -> None:
        """Take the calling thread for the one that trains."""
        # Thread.native_id would be the parent's in a process that --preload has forked.
        self._ident, self._task = threading.get_ident(), threading.get_native_id()

    def start(self) -> None:
        """Sample until the job ends, unless that has begun."""
        if not self._is_started:
            self._is_started, self._old_sockets = True, set(process_work.list_sockets())
            threading.Thread(target=self._run, name="gradsum-activity", daemon=True).start()

    def _run(self) -> None:
        while not self._job.ended.wait(min(max(INTERVAL, self._job.quiet / 10), 10 * INTERVAL)):
            self.update(time.monotonic())
        self._collective = None

    def update(self, now: float) -> None:
        """Take a sample, and publish for how long this rank has made no progress."""
        job = self._job
        self._follow_sockets(now)
        if job.called > self._sampled or job.blocked_for(now):
            self._collective = None
            self._note_progress(now)
        elif not self._stays_in_collective():
            self._measure(now)
        self._sampled = now
        job.quiet = max(now - self._progressed - self._sleep, 0.0)
        job.still = max(now - self._ran - self._sleep, 0.0)

    def _note_progress(self, now: float, sample: _Sample | None = None) -> None:
        self._progressed = self._ran = now
        self._first, self._sleep = sample, 0.0

    def _follow_sockets(self, now: float) -> None:
        if self._listed is not None and self._job.called > self._listed[0]:
            self._old_sockets, self._listed = self._listed[1], None
        if self._listed is None:
            self._listed = now, set(process_work.list_sockets())

    def _stays_in_collective(self) -> bool:
        """Return whether the training thread is in the same collective as at the last sample."""
        frame = find_current_frame(self._ident)
        if frame is not None and frame.f_globals.get("__name__") != _COLLECTIVES:
            frame = None
        before, self._collective = self._collective, frame
        return frame is not None and frame is before

    def _measure(self, now: float) -> None:
        """Look at the training thread and, only if that is quiet, at the rest of the process."""
        before = self._own
        self._own = own = process_work.read_task(Path(f"/proc/self/task/{self._task}"))
        is_busy = own.seconds - before.seconds >= _MIN_SHARE * (now - self._sampled)
        is_unknown = own == Work()
        if is_busy or is_unknown or own.nbytes != before.nbytes:
            self._note_progress(now)
            return
        if own.seconds != before.seconds:
            self._ran = now
        ours = {t.native_id for t in threading.enumerate() if t.name.startswith("gradsum-")}
        tasks = process_work.list_tasks(excluded=ours)
        sample = self._take_sample(tasks, now)
        if self._first is None or _has_progressed(self._first, sample):
            self._note_progress(now, sample)
        for number in tasks.keys() & sample.foreground:
            sleep = process_work.read_sleep(tasks[int(number)])
            if now - self._progressed + sleep < self._stall_timeout:
                self._sleep = max(self._sleep, sleep)

    def _take_sample(self, tasks: dict[int, Path], now: float) -> _Sample:
        work: dict[int | str, Work] = {n: process_work.read_task(t) for n, t in tasks.items()}
        foreground = {n for n in work if n == self._task or work[n].started > self._job.called}
        for name, descriptor in process_work.list_sockets().items():
            work[name] = Work(nbytes=process_work.read_socket_bytes(descriptor))
            if name not in self._old_sockets:
                foreground.add(name)
        reaped, machine = process_work.read_reaped_seconds(), process_work.read_machine_bytes()
        return _Sample(now, work, foreground, reaped, machine)


def _has_progressed(first: _Sample, last: _Sample) -> bool:
    """Return whether anything has worked between two samples. Rates are means over that time."""
    seconds = last.time - first.time
    for key, work in last.work.items():
        before = first.work.get(key, Work())
        least = 0.0 if key in last.foreground else _MIN_BACKGROUND_RATE * seconds
        if work.nbytes - before.nbytes > least:
            return True
        if work.seconds - before.seconds > _MIN_SHARE * seconds:
            return True
    if any(last.work[key].awaits_storage for key in last.foreground):
        if last.machine - first.machine > _MIN_MACHINE_RATE * seconds:
            return True
    return last.reaped > first.reaped
