"""Agent: ``gradsum server --jobs N`` has one server process wait for the next job of a service.

- Every job gets a process of its own, with its own ports and memory, which ends with the job. A job
  that crashes or fills its server harms no other.
- Processes are forked, since a new interpreter takes a second to import what they need. The agent
  has no threads and no sockets.
- The process that waits tells when a job has taken it. Then the next one is started. A coordinator
  of one job takes its server at once, and gets no second one.
- An error ends the agent only if no coordinator has ever answered: then the command is wrong.
"""

from __future__ import annotations

import mmap
import os
import selectors
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from gradsum.server.protocol.coordinator_protocol import SERVES
from gradsum.server.protocol.link_share import LinkShare
from gradsum.system.parent_death import end_with_parent

_RESTART_DELAY: Final = 1.0  # s until a process that has failed is replaced
_GRACE: Final = 5.0  # s for all processes to exit before they are killed

Tell = Callable[[str], object]
Serve = Callable[[Tell, LinkShare], int]


@dataclass(slots=True)
class _Child:
    pid: int
    pipe: int  # on which it tells its state
    index: int  # of its clock
    state: str = ""


class Agent:
    """Runs ``serve`` in up to ``jobs`` processes. It is given a function to tell its state, and its
    share of the link, and returns an exit code."""

    def __init__(self, serve: Serve, jobs: int) -> None:
        self._serve = serve
        self._jobs = jobs
        self._children: list[_Child] = []
        self._clocks = memoryview(mmap.mmap(-1, 16 * jobs)).cast("B").cast("d")
        self._selector = selectors.DefaultSelector()
        self._connected = False  # a coordinator has answered
        self._terminating = False
        self._next = 0.0  # when a process may be started

    def run(self) -> int:
        """Serve until SIGTERM or SIGINT; returns the exit code. It also returns in every process
        that was started, when that has ended its work."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._terminate)
        signal.signal(signal.SIGUSR1, lambda number, frame: self._send(number))
        code = 0
        while not self._terminating:
            found = self._start() if self._should_start() else None
            if found is not None:
                return self._serve(*found)
            for key, _ in self._selector.select(0.5):
                code = self._read_state(key.data)
                if code:
                    self._terminate()
        self._wait()
        return code

    def _should_start(self) -> bool:
        """Whether no process waits, and another one may be started."""
        taken = all(child.state == SERVES for child in self._children)
        return taken and len(self._children) < self._jobs and time.monotonic() >= self._next

    def _start(self) -> tuple[Tell, LinkShare] | None:
        """Fork. The new process gets what ``serve`` needs, the agent None."""
        agent, (reader, writer) = os.getpid(), os.pipe()
        index = min(set(range(self._jobs)) - {child.index for child in self._children})
        pid = os.fork()
        if pid:
            os.close(writer)
            self._children.append(_Child(pid, reader, index))
            self._selector.register(reader, selectors.EVENT_READ, self._children[-1])
            return None
        end_with_parent(agent, signal.SIGTERM)
        self._selector.close()
        for descriptor in (reader, *(child.pipe for child in self._children)):
            os.close(descriptor)
        tell = partial(os.write, writer)
        return lambda state: tell(f"{state}\n".encode()), LinkShare(self._clocks, index)

    def _read_state(self, child: _Child) -> int:
        """Take the state of a process, or its end; returns the agent's exit code if it has to
        end."""
        states = os.read(child.pipe, 4096).decode().splitlines()
        if states:
            child.state, self._connected = states[-1], True
            return 0
        self._selector.unregister(child.pipe)
        os.close(child.pipe)
        self._children.remove(child)
        code = os.waitstatus_to_exitcode(os.waitpid(child.pid, 0)[1])
        if code and not self._connected:
            return abs(code)
        self._next = time.monotonic() + (_RESTART_DELAY if code else 0.0)
        return 0

    def _terminate(self, *_: object) -> None:
        self._terminating = True
        self._send(signal.SIGTERM)

    def _send(self, number: int) -> None:
        for child in self._children:  # each is there until it is waited for
            os.kill(child.pid, number)

    def _wait(self) -> None:
        deadline = time.monotonic() + _GRACE
        while self._children:
            self._children = [c for c in self._children if not os.waitpid(c.pid, os.WNOHANG)[0]]
            if time.monotonic() > deadline:
                self._send(signal.SIGKILL)
            time.sleep(0.01)
