"""Prober: measures the path to a server when the coordinator asks for it (F8).

A probe has connections of its own, with the usual handshake and protection. It therefore needs no
plan, and cannot disturb a sum. Used by the I/O thread only.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Container
from typing import Any

from gradsum.errors import GradsumError
from gradsum.proto import control, data, peer
from gradsum.proto.data import Frame, Header
from gradsum.proto.handshake import read_terms
from gradsum.proto.limits import MAX_CONNECTIONS
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.dialer import Dialer
from gradsum.scheduler.links.probe_meter import BUSY, CONNECT_TIMEOUT, LARGEST_FRAME, ProbeMeter
from gradsum.settings.table import Settings
from gradsum.system.busy_time import read_thread_busy_time
from gradsum.worker.network.connection import Connection
from gradsum.worker.protocol.events import Connected, Disconnected

log = logging.getLogger("gradsum.worker")


def count_connections(order: control.Probe) -> int:
    """Return the number of data connections that the coordinator has chosen for a probe."""
    if not 0 < order.server.weight <= 1:
        return 1
    return math.ceil(order.server.weight * MAX_CONNECTIONS)


class Prober:
    """Runs one probe at a time, and passes its result to ``report``.

    While ``due`` is finite, call ``turn`` after each poll, and by that time at the latest.
    ``read_busy`` returns the seconds for which this thread has run or waited for a core.
    """

    def __init__(
        self,
        settings: Settings,
        dialer: Dialer,
        report: Callable[[control.Probed], None],
        read_busy: Callable[[], float] = read_thread_busy_time,
    ) -> None:
        self.due = math.inf
        self._settings = settings
        self._dialer = dialer
        self._report = report
        self._read_busy = read_busy
        self._probe: _Probe | None = None

    def start(self, order: control.Probe, now: float) -> None:
        """Begin a probe, in place of any that is running."""
        self._close()
        self._probe = _Probe(order, self._settings, self._dialer, self._read_busy, now)
        self.due = now

    def turn(self, events: Container[Any], now: float) -> None:
        """Process the echoes on the sockets in ``events``, send more frames, or end the probe."""
        probe = self._probe
        if probe is None:
            return
        try:
            result = probe.advance(events, now)
        except GradsumError as error:  # the job's own connection reports it, if it matters
            log.debug("the probe of %s has failed: %s", probe.order.server.data, error)
            result = control.Probed(probe.order.token, 0.0)
        self.due = probe.due
        if result is not None:
            self._close()
            self._report(result)

    def _close(self) -> None:
        if self._probe is not None:
            self._probe.connection.close()
        self._probe, self.due = None, math.inf


class _Probe:
    """The connection and the measurement of one probe."""

    def __init__(
        self,
        order: control.Probe,
        settings: Settings,
        dialer: Dialer,
        read_busy: Callable[[], float],
        now: float,
    ) -> None:
        self.order = order
        terms, server = read_terms(settings), order.server
        connections = count_connections(order)
        attach = peer.Attach("", peer.PROBER, 0, order.token, 0, 0, connections, terms, "", b"")
        self.connection = Connection(
            server, "server", attach, settings, dialer, SharedMemory(False), self._feed, now
        )
        self._read_busy = read_busy
        self._deadline = now + CONNECT_TIMEOUT
        self._meter: ProbeMeter | None = None
        self._filler = memoryview(bytes(LARGEST_FRAME))
        self._busy_before = self._server_busy = 0.0

    @property
    def due(self) -> float:
        if self._meter is not None:
            return self._meter.end
        return min(self._deadline, self.connection.due)

    def advance(self, events: Container[Any], now: float) -> control.Probed | None:
        """Receive and send, and return the result once there is one."""
        connection = self.connection
        connection.receive(events, now)
        meter = self._meter
        if meter is None and now >= self._deadline:
            return control.Probed(self.order.token, 0.0)
        if meter is None:
            if now >= connection.due:
                connection.expire(now)
            return None
        if meter.is_over(now):
            limit = BUSY * (now - meter.start)
            is_busy = self._read_busy() - self._busy_before > limit
            is_server_busy = self._server_busy > limit
            return control.Probed(self.order.token, meter.compute_rate(), is_busy, is_server_busy)
        while connection.open and (size := meter.take_frame(now)):
            header = Header(data.PUSH, 0, 0, 0, 0, 0, 0, 0, size, 0, 0, b"")
            connection.send_frame(Frame(0, header, self._filler[:size]), now)
        return None

    def _feed(self, event: Any, now: float) -> None:
        if isinstance(event, Connected):
            self._meter = ProbeMeter(self.order.seconds, now)
            self._busy_before = self._read_busy()
        elif isinstance(event, Disconnected):
            self._meter = None  # it begins again if there is time to reconnect
        elif isinstance(event, Frame) and self._meter is not None:
            self._meter.record_echo(event.header.version, now)
            self._server_busy = event.header.slice / 1000
