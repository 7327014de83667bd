"""The supervisor behind ``gradsum server --jobs N``, which keeps one idle server process ready.

- Each job gets its own process, ports and memory, and the process exits with the job. A job that
  crashes its server or exhausts its memory does not affect the others.
- Processes are forked, because a new interpreter needs a second for its imports. The agent has no
  threads or sockets.
- When the idle process reports that it was assigned a job, the next one is started. A single-job
  coordinator claims its server immediately and gets no second one.
- A failed process terminates the agent at once if no coordinator has ever responded, which
  indicates a wrong command line. Later it is replaced. If ``MAX_FAILED_STARTS`` in a row cannot
  start, the agent exits as soon as none serves a job. A silent coordinator is no such failure.
- SIGTERM and SIGINT are passed on, so that the processes drain or exit at once. SIGHUP is passed
  on as SIGTERM. If one of them exits with ``UNSAVED``, so does the agent.
- Only the agent reports to systemd. It is ready once its first process listens.
"""

from __future__ import annotations

import logging
import mmap
import os
import selectors
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from gradsum.server.end_signals import list_end_signals
from gradsum.server.protocol.coordinator_protocol import SERVES
from gradsum.server.protocol.link_share import LinkShare
from gradsum.settings.save_notes import UNSAVED
from gradsum.system.parent_death import end_with_parent
from gradsum.system.service_notify import VARIABLE, notify

LISTENS: Final = "listens"
"""The state that a process reports when it has bound its ports."""

UNANSWERED: Final = "unanswered"
"""The state that a process reports when it exits because the coordinator does not answer."""

RETIRE: Final = signal.SIGRTMIN
"""The signal that makes an agent take no further job, and exit after those that it serves."""

MAX_FAILED_STARTS: Final = 5

_LOG = logging.getLogger("gradsum.server")
_RESTART_DELAY: Final = 1.0  # seconds until a process that has failed is replaced
_GRACE: Final = 5.0  # seconds for all processes to exit before they are killed
_INITIAL_HANDLERS: Final = {  # of a child, until its server installs its own
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGINT: signal.SIG_DFL,
    signal.SIGHUP: signal.SIG_IGN,
    signal.SIGUSR1: signal.SIG_IGN,
    RETIRE: signal.SIG_IGN,
}

Tell = Callable[[str], object]
Serve = Callable[[Tell, LinkShare], int]


def describe_exit(code: int) -> str:
    """Describe the exit code of a process, which is negative if a signal has ended it."""
    return f"killed by signal {-code}" if code < 0 else f"exit code {code}"


@dataclass(slots=True)
class _Child:
    pid: int
    pipe: int  # on which it reports its state
    index: int  # of its LinkShare clock
    state: str = ""

    @property
    def serves(self) -> bool:
        """Whether a coordinator has taken the process, which then exits with its job."""
        return self.state == SERVES


class Agent:
    """Runs one server process per job.

    Args:
        serve: Runs in each child. It receives a callback for reporting its state and its share of
            the link, and returns an exit code.
        jobs: Maximum number of processes.
        drain_timeout: Seconds for which a process may go on serving after SIGTERM.
    """

    def __init__(self, serve: Serve, jobs: int, drain_timeout: float = 0.0) -> None:
        self._serve = serve
        self._jobs = jobs
        self._drain_timeout = drain_timeout
        self._is_ready = False  # systemd has been told
        self._children: list[_Child] = []
        self._clocks = memoryview(mmap.mmap(-1, 16 * jobs)).cast("B").cast("d")
        self._selector = selectors.DefaultSelector()
        self._connected = False  # a coordinator has answered
        self._terminating = False
        self._is_retiring = False
        self._has_harmed_job = False  # a process that it has ended could not hand over its slices
        self._failed_starts = 0  # in a row
        self._next = 0.0  # when a process may be started

    def run(self) -> int:
        """Supervise server processes until a signal ends them, and return the exit code.

        The call also returns in each forked child when its server exits.
        """
        for number in list_end_signals():
            signal.signal(number, self._terminate)
        signal.signal(signal.SIGUSR1, lambda number, frame: self._send(number))
        signal.signal(RETIRE, self._retire)
        code = 0
        while not self._terminating:
            try:
                found = self._start() if self._should_start() else None
            except OSError as error:  # no process, memory or descriptor is left
                found = None
                code = self._record_failed_start(error.strerror or str(error), 1)
            if found is not None:
                return self._serve(*found)
            for key, _ in self._selector.select(0.5):
                code = self._read_state(key.data) or code
            is_done = self._is_retiring and not any(child.serves for child in self._children)
            if code or is_done:
                self._terminate()
            elif self._is_retiring:
                self._stop_idle_children()
        notify("STOPPING=1")
        self._wait()
        if self._has_harmed_job and not code:
            return UNSAVED
        return code

    def _should_start(self) -> bool:
        """Return whether no server process is idle and another one may be started."""
        if self._is_retiring:
            return False
        taken = all(child.state == SERVES for child in self._children)
        return taken and len(self._children) < self._jobs and time.monotonic() >= self._next

    def _start(self) -> tuple[Tell, LinkShare] | None:
        """Fork a server. Return the arguments for ``serve`` in the child and None in the parent."""
        agent, (reader, writer) = os.getpid(), os.pipe()
        index = min(set(range(self._jobs)) - {child.index for child in self._children})
        # A signal that the agent's handlers took in the child would be lost.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _INITIAL_HANDLERS)
        try:
            pid = os.fork()
        except OSError:
            os.close(reader)
            os.close(writer)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            raise
        if pid:
            os.close(writer)
            self._children.append(_Child(pid, reader, index))
            self._selector.register(reader, selectors.EVENT_READ, self._children[-1])
            if self._terminating:
                os.kill(pid, signal.SIGTERM)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            return None
        for number, handler in _INITIAL_HANDLERS.items():
            signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        end_with_parent(agent, signal.SIGTERM)
        os.environ.pop(VARIABLE, None)
        self._selector.close()
        for descriptor in (reader, *(child.pipe for child in self._children)):
            os.close(descriptor)
        tell = partial(os.write, writer)
        return lambda state: tell(f"{state}\n".encode()), LinkShare(self._clocks, index)

    def _read_state(self, child: _Child) -> int:
        """Read a child's state, or reap it. Return a nonzero exit code if the agent must exit."""
        states = os.read(child.pipe, 4096).decode().splitlines()
        if states:
            child.state = states[-1]
            self._connected |= any(state not in (LISTENS, UNANSWERED) for state in states)
            if child.state != LISTENS:
                self._failed_starts = 0
            if not self._is_ready:
                self._is_ready = True
                notify("READY=1", f"servers for up to {self._jobs} jobs")
            return 0
        self._selector.unregister(child.pipe)
        os.close(child.pipe)
        self._children.remove(child)
        code = os.waitstatus_to_exitcode(os.waitpid(child.pid, 0)[1])
        if code == UNSAVED and self._terminating:
            self._has_harmed_job = True
        if code and not self._terminating and not self._is_retiring:
            if child.state in ("", LISTENS) or not self._connected:
                return self._record_failed_start(describe_exit(code), abs(code))
        self._next = time.monotonic() + (_RESTART_DELAY if code else 0.0)
        return 0

    def _record_failed_start(self, cause: str, code: int) -> int:
        """Log that a process could not start. Return ``code`` if the agent must exit, else 0."""
        self._failed_starts += 1
        self._next = time.monotonic() + _RESTART_DELAY
        text = f"a server process cannot start ({cause})"
        is_hopeless = self._failed_starts >= MAX_FAILED_STARTS or not self._connected
        if is_hopeless and not self._children:
            _LOG.error("%s, and none serves a job: exiting", text)
            return code
        text += ", so this server takes no new job; trying again"
        _LOG.warning("%s", text)
        notify(status=text)
        return 0

    def _retire(self, number: int, frame: object) -> None:
        self._is_retiring = True

    def _stop_idle_children(self) -> None:
        for child in self._children:
            if not child.serves:
                os.kill(child.pid, signal.SIGTERM)

    def _terminate(self, number: int = signal.SIGTERM, frame: object = None) -> None:
        self._terminating = True
        self._send(signal.SIGTERM if number == signal.SIGHUP else number)

    def _send(self, number: int) -> None:
        for child in self._children:  # a pid stays valid until it is reaped
            os.kill(child.pid, number)

    def _wait(self) -> None:
        deadline = time.monotonic() + self._drain_timeout + _GRACE
        while self._children:
            # A handler must not signal a child that has been reaped and is still listed.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, _INITIAL_HANDLERS)
            for child in list(self._children):
                pid, status = os.waitpid(child.pid, os.WNOHANG)
                if pid:
                    self._children.remove(child)
                    if os.waitstatus_to_exitcode(status) == UNSAVED:
                        self._has_harmed_job = True
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            if time.monotonic() > deadline:
                self._send(signal.SIGKILL)
            time.sleep(0.01)
