"""The launcher's event loop: output of its children, their exits, and signals to the launcher.

One loop in one thread waits for all of these at once, and never blocks on a single child. A line
without a newline may be a prompt: it is shown when the child that has the terminal prints nothing
more.
"""

from __future__ import annotations

import os
import selectors
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import IO

from gradsum.deploy.service.child_processes import Child, descendants, listeners, reap, send
from gradsum.deploy.service.host_messages import Signaled
from gradsum.deploy.service.host_reports import get_reports
from gradsum.deploy.service.output import Console, strip_rank_prefix

TERMINATION_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)  # signals that end the job
# passed on to workers; Slurm sends them before it ends
FORWARDED_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
TICK = 0.2  # seconds to wait for events; a prompt appears after this time


class ChildMonitor:
    """The event loop that handles the output and exits of children, and signals to the launcher.

    ``signals`` lists the termination signals received so far. Setting ``ending`` hides the daemons'
    messages during shutdown; ``verbose`` shows all their output. ``on_tick`` is called at the end
    of every tick, whichever loop waits. Only rank 0's progress bar is shown, or, with
    ``is_elastic``, that of the first worker here, since any node may lead.
    """

    def __init__(self, console: Console, *, verbose: bool, is_elastic: bool = False) -> None:
        self.children: list[Child] = []
        self.signals: list[int] = []
        self._to_forward: list[signal.Signals] = []
        self.ending = False
        self.on_tick: Callable[[], None] = lambda: None
        self._console = console
        self._verbose = verbose
        self._is_elastic = is_elastic
        self._selector = selectors.DefaultSelector()

    def add(self, child: Child) -> None:
        """Start monitoring a child process's output and exit."""
        self.children.append(child)
        for number, pipe in ((1, child.process.stdout), (2, child.process.stderr)):
            if pipe is not None:
                os.set_blocking(pipe.fileno(), False)
                self._selector.register(pipe, selectors.EVENT_READ, (child, number, pipe))

    def running(self, *, daemons: bool) -> list[Child]:
        """Return the running daemons if ``daemons`` is True, otherwise the running workers."""
        return [child for child in self.children if child.running and child.daemon is daemons]

    def tick(self, limit: float = TICK) -> list[Child]:
        """Wait up to ``limit`` seconds for events and handle them. Returns the children that have
        ended."""
        printed = set()
        for key, _ in self._selector.select(limit):
            if key.data is None:
                with suppress(BlockingIOError):
                    os.read(key.fd, 4096)
            else:
                self._read(*key.data)
                printed.add(key.data[0].process.pid)
        while self._to_forward:
            self._forward_signal(self._to_forward.pop(0))
        for child in self.children:
            if child.terminal and child.running and child.process.pid not in printed:
                self._prompt(child)
        ended = reap(self.children)
        for child in ended:
            self.finish(child)
        self.on_tick()
        return ended

    def _forward_signal(self, number: signal.Signals) -> None:
        """Forward a user signal, such as a checkpoint request, to the workers that handle it."""
        targets = listeners(descendants(excluded=self.running(daemons=True)), number)
        if not targets:
            self._console.note(f"{number.name} has no effect: no worker handles it")
        send(targets, number)

    def _read(self, child: Child, number: int, pipe: IO[bytes]) -> bool:
        """Read and print a child's pending output. Return False if there is none or at EOF."""
        try:
            data = os.read(pipe.fileno(), 1 << 16)
        except BlockingIOError:
            return False
        lines = child.lines[number]
        for line in lines.feed(data) if data else lines.close():
            self._show(child, number, line)
        may_lead = self._is_elastic and not child.daemon and child.env.get("LOCAL_RANK") == "0"
        if child.label == "w0" or child.terminal or may_lead:
            self._console.bar(number, child.label, lines.bar)
        if not data:
            self._selector.unregister(pipe)
            pipe.close()
        return bool(data)

    def _prompt(self, child: Child) -> None:
        for number, lines in child.lines.items():
            if lines.bar is None and lines.unfinished:
                self._console.prompt(number, child.label, lines.unfinished)

    def finish(self, child: Child) -> None:
        """Print an exited child's remaining output without waiting for EOF, since its own children
        may hold the pipes open."""
        for key in list(self._selector.get_map().values()):
            if key.data and key.data[0] is child:
                while self._read(*key.data):
                    pass

    def _show(self, child: Child, number: int, line: bytes) -> None:
        line = strip_rank_prefix(line, child.label)
        if number == 2:
            child.record_line(line)
        elif child.daemon:
            child.record_output(line)
        if not child.daemon:
            self._console.line(number, child.label, line)
        elif self._verbose or (number == 2 and not self.ending):
            self._console.line(2, child.label, line)

    def close(self) -> None:
        """Print the remaining output and close the selector. Call this after all children have
        exited."""
        for child in self.children:
            self.finish(child)
        self._selector.close()

    @contextmanager
    def handle_signals(self) -> Iterator[None]:
        """Install handlers that record signals and wake the loop; restore the previous ones on
        exit."""
        handlers = dict.fromkeys(TERMINATION_SIGNALS, self._record_signal) | dict.fromkeys(
            FORWARDED_SIGNALS, self._queue_signal
        )
        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)
        self._selector.register(reader, selectors.EVENT_READ, None)
        former_fd = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        # Signals that are ignored stay ignored, such as SIGHUP under nohup.
        heard = [number for number in handlers if signal.getsignal(number) != signal.SIG_IGN]
        former = {number: signal.signal(number, handlers[number]) for number in heard}
        former[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, lambda number, frame: None)
        try:
            yield
        finally:
            for number, handler in former.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(former_fd)
            os.close(reader)
            os.close(writer)

    def _record_signal(self, number: int, frame: FrameType | None) -> None:
        self.signals.append(number)
        get_reports().send(Signaled())

    def _queue_signal(self, number: int, frame: FrameType | None) -> None:
        self._to_forward.append(signal.Signals(number))
