"""Stops torchrun's workers in its place, so that one that drains or saves is not killed.

torchrun kills a worker 30 s after it has signaled it, and has no hook there. It does all that in
the main thread, so it waits while a signal handler or its rendezvous handler runs. This module ends
the workers from there by ``kill_rules``, and torchrun then finds that they have exited.

Workers that neither drain nor save get the signals and the time that torchrun would give them.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from types import FrameType
from typing import Any, Final

import psutil

from gradsum.deploy.run.keeper import Keeper
from gradsum.deploy.service import leftovers
from gradsum.deploy.service.child_processes import send
from gradsum.deploy.service.events import TERMINATION_SIGNALS
from gradsum.deploy.service.host_messages import Signaled
from gradsum.deploy.service.host_reports import get_reports
from gradsum.deploy.service.kill_rules import DEFAULT_GRACE, Cause, Countdown, has_second_signal
from gradsum.deploy.service.node import NodeDirectory
from gradsum.proto.shm import memfd
from gradsum.settings.save_notes import UNSAVED, SaveNotes, describe_loss, is_crash

POLL: Final = 0.05
KILL_TIMEOUT: Final = 5.0  # seconds to wait for killed processes to disappear


def read_limit(words: Sequence[str]) -> float | None:
    """Return the seconds that the user allows torchrun's workers after a signal, if any."""
    args = import_module("torch.distributed.run").parse_args(words)
    if not hasattr(args, "shutdown_timeout"):  # older releases of torch
        return None
    if args.shutdown_timeout is not None:
        return float(args.shutdown_timeout)
    with suppress(KeyError, ValueError):  # torchrun reports an invalid value
        return float(os.environ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"])
    return None


class Termination:
    """Ends the workers of one ``gradsum run``, and tells what that has cost.

    Attributes:
        signals: The termination signals so far.
        workers: torchrun's processes of this round, once they are known.
    """

    def __init__(
        self,
        node: NodeDirectory,
        limit: float | None,
        stall_timeout: float,
        note: Callable[[str], None],
    ) -> None:
        self.signals: list[int] = []
        self.workers: list[psutil.Process] | None = None
        self._node = node
        self._limit = limit
        self._stall_timeout = stall_timeout
        self._note = note
        self._notes = SaveNotes.create([])
        self._handlers: dict[int, Callable[..., Any]] = {}  # torchrun's
        self._keeper: Keeper | None = None
        self._is_waiting = False
        self._has_killed_saver = False
        self._has_crashed = False  # a worker that was asked to exit

    def begin_round(self) -> dict[str, str]:
        """Forget the earlier workers, and return the variables for the next ones."""
        paths = [str(self._node.path / "save-notes")]
        with suppress(OSError):
            paths.append(memfd.create_path())
        self._notes = SaveNotes.create(paths)
        self.workers = None
        self._has_killed_saver = False
        self._has_crashed = False
        return self._notes.variables

    def watch(self, keeper: Keeper | None) -> None:
        """Take over from torchrun, which installs its handlers whenever it starts workers."""
        if self.workers is None:
            self._keeper = keeper
            self.workers = _find_workers(keeper.pid if keeper else None)
            self._take_signals()
        if signal.getsignal(signal.SIGCHLD) is signal.SIG_DFL and self._notes.read():
            signal.signal(signal.SIGCHLD, self._handle_exit)

    def end_round(self) -> None:
        """Stop watching for exits, whose signal would interrupt the calls of torchrun's store."""
        if signal.getsignal(signal.SIGCHLD) == self._handle_exit:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)

    def prepare_restart(self) -> None:
        """Let the workers drain and save, since torchrun is about to start them again."""
        if self._list_protected():
            with self.defer_signals():
                self._end_workers(signal.SIGTERM)

    @contextmanager
    def defer_signals(self) -> Iterator[None]:
        """Only record signals in the block. A first one reaches torchrun's handler afterward."""
        answered = len(self.signals)
        self._take_signals()
        self._is_waiting = True
        try:
            yield
        finally:
            self._is_waiting = False
        if self.signals and not answered:
            self._handle_first_signal()

    @property
    def has_autosave(self) -> bool:
        """Whether the script has ``autosave``, and so saves on the other machines too."""
        return any(note.directory for note in self._notes.read())

    @property
    def have_all_left(self) -> bool:
        """Whether all workers have left the job on request, which they do with exit code 0."""
        trainers = [note for note in self._notes.read() if note.drains or note.has_left]
        return bool(trainers) and all(note.has_left for note in trainers)

    @property
    def is_repeated(self) -> bool:
        """Whether a second signal has arrived. The keeper's own does not count."""
        has_keeper_signaled = self._keeper is not None and self._keeper.has_failed
        return has_second_signal(self.signals, 2 if has_keeper_signaled else 1)

    def start_countdown(self) -> Countdown:
        """Return the time that is left to processes that are asked to exit now."""
        return Countdown(self._limit, self._stall_timeout, time.monotonic())

    def explain(self, countdown: Countdown, cause: Cause) -> str:
        """Return the reason for a kill, in the terms of torchrun's options."""
        if cause is Cause.GRACE:
            return (
                f"the {self._limit:g} s of --shutdown-timeout or TORCH_ELASTIC_SHUTDOWN_TIMEOUT "
                "have passed. Without them, a worker that drains or saves is not killed"
            )
        if cause is Cause.DEFAULT_GRACE:
            return (
                f"the signal has had no effect for {DEFAULT_GRACE:g} s. If the exit takes longer, "
                "set torchrun's --shutdown-timeout"
            )
        return countdown.explain(cause)

    def judge(self, error: BaseException | None) -> int | None:
        """Return the exit code of a job that was ended, or None if torchrun's outcome holds.

        A script that has neither drained nor saved with gradsum always gets torchrun's.
        """
        notes = self._notes.read()
        if not notes:
            return None
        api = import_module("torch.distributed.elastic.multiprocessing.api")
        code: int | None
        if isinstance(error, api.SignalException):
            code = 128 + int(error.sigval)
        elif error is None and self.have_all_left:
            code = 128 + signal.SIGTERM
            self._note("the workers have left the job on request, so the script is unfinished")
        elif self._has_killed_saver or self._node.is_stopped or any(n.has_left for n in notes):
            code = None
        else:
            return None
        if loss := describe_loss(notes, has_crashed=self._has_crashed):
            self._note(loss)
            return UNSAVED
        return code

    def _take_signals(self) -> None:
        for number in TERMINATION_SIGNALS:
            handler = signal.getsignal(number)
            if callable(handler) and handler != self._handle_signal:
                self._handlers[number] = handler
                signal.signal(number, self._handle_signal)

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        self.signals.append(number)
        get_reports().send(Signaled())
        if len(self.signals) == 1 and not self._is_waiting:
            self._handle_first_signal()
        elif not self._is_waiting and number != signal.SIGHUP:
            self._handlers[number](number, frame)

    def _handle_first_signal(self) -> None:
        number = signal.Signals(self.signals[0])
        with self.defer_signals():
            self._end_workers(number)
        self._handlers[number](number, None)

    def _handle_exit(self, number: int, frame: FrameType | None) -> None:
        """Keep a worker's failure from torchrun while another worker writes a checkpoint."""
        if self._is_waiting or not any(map(_peek_exit_code, self.workers or ())):
            return
        countdown = self.start_countdown()
        with self.defer_signals():
            while savers := self._list_protected(only_saving=True):
                now = time.monotonic()
                if cause := countdown.decide(now, is_protected=True, is_repeated=self.is_repeated):
                    self._has_killed_saver = True
                    self._kill(savers, self.explain(countdown, cause))
                    return
                time.sleep(POLL)

    def _end_workers(self, number: signal.Signals) -> None:
        """Signal the workers, and return when they have exited or were killed."""
        workers = _list_running(self.workers or ())
        protected = self._list_protected()
        if protected:
            # Only SIGTERM drains, and a worker needs its data loaders to finish the step.
            self._node.announce_termination(DEFAULT_GRACE if self._limit is None else self._limit)
            self._note("waiting for the workers to finish their step and to save")
            send({*workers, *protected}, signal.SIGTERM)
        else:
            _signal_groups(workers, number)
        self._await_exit(workers)
        self._has_crashed = any(is_crash(_peek_exit_code(each)) for each in self.workers or ())
        if protected:
            _signal_groups(workers, signal.SIGTERM)

    def _await_exit(self, workers: Sequence[psutil.Process]) -> None:
        countdown = self.start_countdown()
        forwarded = len(self.signals)
        while True:
            protected = self._list_protected()  # which may have outlived the shell around them
            running = _list_running({*workers, *protected})
            if not running:
                return
            is_repeated = bool(protected) and self.is_repeated
            now = time.monotonic()
            cause = countdown.decide(now, is_protected=bool(protected), is_repeated=is_repeated)
            if cause is not None:
                self._has_killed_saver = bool(protected)
                self._kill(running, self.explain(countdown, cause))
                return
            if not protected and has_second_signal(self.signals, forwarded):
                forwarded = len(self.signals)
                _signal_groups(running, signal.SIGTERM)  # as torchrun does
            time.sleep(POLL)

    def _kill(self, processes: Sequence[psutil.Process], reason: str) -> None:
        for process in processes:
            self._note(f"killing {_name(process)}: {reason}")
        _signal_groups(processes, signal.SIGKILL)
        deadline = time.monotonic() + KILL_TIMEOUT
        while _list_running(processes) and time.monotonic() < deadline:
            time.sleep(POLL)

    def _list_protected(self, *, only_saving: bool = False) -> list[psutil.Process]:
        """Return the running processes that drain or save."""
        found = []
        for note in self._notes.read():
            if note.is_saving or (note.is_protected and not only_saving):
                with suppress(psutil.Error):
                    found.append(psutil.Process(note.pid))
        return [process for process in _list_running(found) if self._is_of_script(process)]

    def _is_of_script(self, process: psutil.Process) -> bool:
        """Return whether a noted PID is still the script's, since the kernel reuses them."""
        folder = self._node.path.parent
        return process in (self.workers or ()) or leftovers.is_marked(process, str(folder))


def _find_workers(keeper: int | None) -> list[psutil.Process]:
    """Return torchrun's workers. Each leads a process group, except with ``--run-path``."""
    spawned = {child.pid for child in multiprocessing.active_children()}
    workers = []
    for child in psutil.Process().children(recursive=bool(spawned)):
        with suppress(ProcessLookupError):
            is_worker = child.pid in spawned if spawned else os.getpgid(child.pid) == child.pid
            if is_worker and child.pid != keeper:
                workers.append(child)
    return workers


def _list_running(processes: Iterable[psutil.Process]) -> list[psutil.Process]:
    return sorted(filter(leftovers.is_running, processes), key=lambda process: process.pid)


def _peek_exit_code(worker: psutil.Process) -> int | None:
    """Return a worker's exit code as a shell would, if it has one, and leave it for torchrun."""
    try:
        result = os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:  # torchrun has seen it
        return None
    if result is None:
        return None
    return result.si_status if result.si_code == os.CLD_EXITED else 128 + result.si_status


def _signal_groups(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    """Signal each process, together with the process group that it leads."""
    for process in processes:
        try:
            os.killpg(process.pid, number)
        except ProcessLookupError, PermissionError:
            send([process], number)


def _name(process: psutil.Process) -> str:
    with suppress(psutil.Error, KeyError):
        return f"rank {process.environ()['RANK']} (pid {process.pid})"
    return f"process {process.pid}"
