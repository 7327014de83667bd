"""The parent of the processes of ``gradsum server``, which keeps one idle server process ready.

- Each job of a service gets its own processes, ports and memory, and they exit with the job. A job
  that crashes its server or exhausts its memory does not affect the others.
- Processes are forked, because a new interpreter needs a second for its imports. The agent has no
  threads or sockets.
- When the idle process reports that it was assigned a job, the next one is started. A single-job
  coordinator claims its server immediately and gets no second one.
- A job's first process reports how many processes the coordinator asks for (E22). Only then are the
  others started. They exit by themselves, and are not replaced.
- A failed process terminates the agent at once if no coordinator has ever responded, which
  indicates a wrong command line. Later it is replaced. If ``MAX_FAILED_STARTS`` in a row cannot
  start, the agent exits as soon as none serves a job. A silent coordinator is no such failure.
- With ``--shards`` and without ``--jobs``, the processes last, and a failed one stops the others.
- SIGTERM and SIGINT are passed on, so that the processes drain or exit at once. SIGHUP is passed
  on as SIGTERM. If one of them exits with ``UNSAVED``, so does the agent.
- Only the agent reports to systemd. It is ready once a process of each of its servers listens.
"""

from __future__ import annotations

import logging
import mmap
import os
import selectors
import signal
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from gradsum.proto.shard_limits import Layout
from gradsum.server.end_signals import list_end_signals
from gradsum.server.protocol.coordinator_protocol import PROCESSES, SERVES, STATUS
from gradsum.server.protocol.link_share import LinkShare
from gradsum.settings.save_notes import UNSAVED
from gradsum.system.parent_death import end_with_parent
from gradsum.system.service_notify import VARIABLE, notify

LISTENS: Final = "listens"
"""The state that a process reports when it has bound its ports."""

UNANSWERED: Final = "unanswered"
"""The state that a process reports when it exits because the coordinator does not answer."""

MAX_FAILED_STARTS: Final = 5

_LOG = logging.getLogger("gradsum.server")
_RESTART_DELAY: Final = 1.0  # seconds until a process that has failed is replaced
_GRACE: Final = 5.0  # seconds for all processes to exit before they are killed
_PIPE_BYTES: Final = 1 << 20  # more than a pipe holds, so that a read ends with a whole line
_MAX_REPORT: Final = 1000  # characters; a write of up to 4,096 bytes is never split
_INITIAL_HANDLERS: Final = {  # of a child, until its server installs its own
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGINT: signal.SIG_DFL,
    signal.SIGHUP: signal.SIG_IGN,
    signal.SIGUSR1: signal.SIG_IGN,
}


class Place(NamedTuple):
    """The place of a process among those of its agent."""

    server: int  # which of ``--shards``
    slot: int  # which of that server's jobs, and so of its LinkShare clocks
    team: str  # the ID of a job's first process and of its further processes
    shard: int = 0  # 0 for the first process


Tell = Callable[[str], object]
Serve = Callable[[Place, Tell, LinkShare], int]


def describe_exit(code: int) -> str:
    """Describe the exit code of a process, which is negative if a signal has ended it."""
    return f"killed by signal {-code}" if code < 0 else f"exit code {code}"


@dataclass(slots=True)
class _Child:
    pid: int
    pipe: int  # on which it reports its state
    place: Place
    state: str = ""
    missing: range = range(0)  # the further processes of its job that have yet to be started


class Agent:
    """Runs the server or relay processes of one command.

    Args:
        serve: Runs in each child. It receives its place, a callback for reporting its state and its
            share of the link, and returns an exit code.
        layout: The limits on the processes.
        drain_timeout: Seconds for which a process may go on serving after SIGTERM.
    """

    def __init__(self, serve: Serve, layout: Layout, drain_timeout: float = 0.0) -> None:
        self._serve = serve
        self._layout = layout
        self._drain_timeout = drain_timeout
        self._children: list[_Child] = []
        self._slots = max(layout.jobs, 1)
        self._clocks = [_share(16 * self._slots).cast("d") for _ in range(layout.servers)]
        self._used_slots = _share(8).cast("q")  # the most that a server has had at once
        self._selector = selectors.DefaultSelector()
        self._unstarted = set(range(layout.servers))  # the servers that have never had a process
        self._unready = set(range(layout.servers))  # those of which none has listened yet
        self._connected = False  # a coordinator has answered
        self._terminating = False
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
        code = 0
        while not self._terminating:
            place, found = self._choose_place(), None
            try:
                found = None if place is None else self._start(place)
            except OSError as error:  # no process, memory or descriptor is left
                code = self._record_failed_start(error.strerror or str(error), 1)
            if found is not None:
                return self._serve(*found)
            for key, _ in self._selector.select(0.5 if place is None else 0.0):
                code = self._read_reports(key.data) or code
            is_done = not (self._layout.jobs or self._unstarted or self._children)
            if code or is_done:
                self._terminate()
        notify("STOPPING=1")
        self._wait()
        if self._has_harmed_job and not code:
            return UNSAVED
        return code

    def _choose_place(self) -> Place | None:
        """Return the place of the process to start now, or None."""
        if len(self._children) >= self._layout.processes:
            return None
        for child in self._children:
            if child.missing:
                shard, child.missing = child.missing[0], child.missing[1:]
                return child.place._replace(shard=shard)
        if time.monotonic() < self._next:
            return None
        for server in range(self._layout.servers) if self._layout.jobs else sorted(self._unstarted):
            own = [child for child in self._children if child.place.server == server]
            if all(child.state == SERVES or child.place.shard for child in own):
                taken = {child.place.slot for child in own}
                slot = min(set(range(len(taken) + 1)) - taken)
                if slot < self._slots:
                    return Place(server, slot, uuid.uuid4().hex)
        return None

    def _start(self, place: Place) -> tuple[Place, Tell, LinkShare] | None:
        """Fork a server. Return the arguments for ``serve`` in the child and None in the parent."""
        agent, (reader, writer) = os.getpid(), os.pipe()
        self._used_slots[0] = max(self._used_slots[0], place.slot + 1)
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
            self._unstarted.discard(place.server)
            self._children.append(_Child(pid, reader, place))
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
        os.set_blocking(writer, False)

        def tell(report: str) -> None:
            with suppress(BrokenPipeError, BlockingIOError):  # the agent is gone, or is ending
                os.write(writer, f"{' '.join(report.split())[:_MAX_REPORT]}\n".encode())

        return place, tell, LinkShare(self._clocks[place.server], place.slot, self._used_slots)

    def _read_reports(self, child: _Child) -> int:
        """Read a child's reports, or reap it. Return a nonzero exit code if the agent must exit."""
        reports = os.read(child.pipe, _PIPE_BYTES).decode().splitlines()
        if not reports:
            return self._reap(child)
        if child.place.shard:  # the job's first process speaks for it
            return 0
        for report in reports:
            if report.startswith(STATUS):
                notify(status=report.removeprefix(STATUS))
            elif report.startswith(PROCESSES):
                child.missing = range(1, self._limit_shards(child, int(report.split()[-1])))
            else:
                self._record_state(child, report)
        return 0

    def _limit_shards(self, child: _Child, wanted: int) -> int:
        """Return how many processes a job gets. Of scarce ports, it leaves half to later jobs."""
        layout = self._layout
        if child.state != SERVES or layout.processes >= layout.jobs * layout.shards:
            return min(wanted, layout.shards)
        promised = sum(1 + len(each.missing) for each in self._children)
        return min(wanted, layout.shards, 1 + (layout.processes - promised) // 2)

    def _record_state(self, child: _Child, state: str) -> None:
        child.state = state
        self._connected |= state not in (LISTENS, UNANSWERED)
        if state != LISTENS:
            self._failed_starts = 0
        if child.place.server in self._unready:
            self._unready.remove(child.place.server)
            if not self._unready:
                notify("READY=1", "waiting for the coordinator")

    def _reap(self, child: _Child) -> int:
        self._selector.unregister(child.pipe)
        os.close(child.pipe)
        self._children.remove(child)
        code = os.waitstatus_to_exitcode(os.waitpid(child.pid, 0)[1])
        if self._terminating:
            self._has_harmed_job |= code == UNSAVED
            return 0
        if not code or child.place.shard:
            return 0
        if not self._layout.jobs:
            text = "shard %d of %d has failed (%s): stopping the others"
            _LOG.error(text, child.place.server, self._layout.servers, describe_exit(code))
            return abs(code)
        if code > 0 and not self._connected:  # it has printed the cause
            return code
        if child.state in ("", LISTENS) or not self._connected:
            return self._record_failed_start(describe_exit(code), abs(code))
        self._next = time.monotonic() + _RESTART_DELAY
        return 0

    def _record_failed_start(self, cause: str, code: int) -> int:
        """Log that a process could not start. Return ``code`` if the agent must exit, else 0."""
        self._failed_starts += 1
        self._next = time.monotonic() + _RESTART_DELAY
        text = f"a server process cannot start ({cause})"
        if not self._layout.jobs:
            _LOG.error("%s; use fewer --shards, or raise the limits of processes and memory", text)
            return code
        is_hopeless = self._failed_starts >= MAX_FAILED_STARTS or not self._connected
        if is_hopeless and not self._children:
            _LOG.error("%s, and none serves a job: exiting", text)
            return code
        text += ", so this server takes no new job; trying again"
        _LOG.warning("%s", text)
        notify(status=text)
        return 0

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


def _share(nbytes: int) -> memoryview:
    """Return zeroed memory that later children share with this process."""
    return memoryview(mmap.mmap(-1, nbytes)).cast("B")
