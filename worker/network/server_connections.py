"""ServerConnections: the connections between a protocol core and the servers that it uses.

Workers and relays use it, each from one thread.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Sequence
from typing import Any

from gradsum.proto import peer
from gradsum.proto.control import Welcome
from gradsum.proto.data import Frame
from gradsum.proto.handshake import Terms, merge_terms, read_terms
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.keys import RELAY
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.transfer.batching import Batch
from gradsum.scheduler.transfer.float32_rule import Times
from gradsum.settings.table import Settings
from gradsum.system import busy_time, open_files, tcp_limits
from gradsum.system.sending_time import SendingTime
from gradsum.worker.network.connection import Connection
from gradsum.worker.network.flows import choose_connections, count_nccl_sockets, list_parts
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import Reconnect


class ServerConnections:
    """Maintains one Connection for each server to which the core has a link (C6).

    ``feed`` passes an event to the core and executes its actions. ``record`` is called with the
    frames that are sent.
    """

    def __init__(
        self,
        core: Core,
        welcome: Welcome,
        settings: Settings,
        dialer: Dialer,
        memory: SharedMemory,
        feed: Callable[[Any, float], None],
        timeline: Timeline | None = None,
        record: Callable[[Sequence[Frame]], None] | None = None,
    ) -> None:
        self.by_server: dict[int, Connection] = {}
        self._core = core
        self._welcome = welcome
        self._settings = settings
        self._dialer = dialer
        self._memory = memory
        self._feed = feed if timeline is None else timeline.observe(core, welcome.incarnation, feed)
        self._timeline = timeline
        self._record = record
        self._epoch = 0
        self._terms = read_terms(settings)
        self._nccl_sockets = count_nccl_sockets(os.environ)
        self._sending = SendingTime()

    def turn(self, events: Container[Any], now: float) -> None:
        """Process the messages of the readable sockets in ``events``, and handle timeouts."""
        if self._epoch != self._core.operations.epoch:
            self._follow_plan(now)
        for connection in self.by_server.values():
            connection.receive(events, now)
            if now >= connection.due:
                connection.expire(now)

    def flush(self, now: float) -> float:
        """Send the core's pending frames and control records, and return the next deadline."""
        core = self._core
        if self._epoch != core.operations.epoch:
            self._follow_plan(now)
        if len(self.by_server) < len(core.links.by_peer):
            self._add_connections(now)
        frames = core.transmit(now)
        for frame in frames:
            if self._timeline is not None:
                self._timeline.record_push(frame)
            self.by_server[frame.peer].send_frame(frame, now)
        if frames and self._record is not None:
            self._record(frames)
        for server, records in core.drain(now).items():
            self.by_server[server].send_records(self._epoch, records, now)
        due = core.next_deadline()
        for connection in self.by_server.values():
            due = min(due, connection.due)
        return due

    @property
    def batch(self) -> Batch:
        """For how long the servers' next messages may wait, as of the last ``flush``."""
        return self._core.links.batch

    def reconnect(self, action: Reconnect, now: float) -> None:
        """Reset the connection to a server on which the core has detected a protocol error."""
        self._follow_plan(now)
        if action.server in self.by_server:
            self.by_server[action.server].reset(now, action.error)

    def require_terms(self, terms: Terms, now: float) -> Terms:
        """Give all further frames the protection that a relay's worker requires; return it."""
        merged = merge_terms(self._terms, terms)
        if merged != self._terms:
            self._terms = merged
            for connection in list(self.by_server.values()):
                connection.change_terms(merged, now)
        return merged

    def _follow_plan(self, now: float) -> None:
        """Add and remove server connections to match the servers in the current plan."""
        plan = self._core.plan
        if plan is None or plan.epoch == self._epoch:
            return
        self._epoch = plan.epoch
        alive, links = {p: plan.servers[p] for p in plan.alive}, self._core.links.by_peer
        for place, connection in list(self.by_server.items()):
            same = place in alive and alive[place].incarnation == connection.info.incarnation
            if not same or place not in links or connection.open != links[place].connected:
                self.by_server.pop(place).close()
        self._add_connections(now)

    def _add_connections(self, now: float) -> None:
        """Prepare a connection for each of the core's links that has none."""
        plan = self._core.plan
        if plan is None:
            return
        places = sorted(self._core.links.by_peer.keys() - self.by_server.keys())
        if not places:
            return
        role, servers = RELAY if plan.relayed else "server", len(plan.alive)
        parts = list_parts(plan, self._settings.local_size)
        for place in places:
            info = plan.servers[place]
            chosen = choose_connections(servers, self._nccl_sockets, parts[place])
            attach = self._make_attach(plan, info.incarnation, self._settings.connections or chosen)
            open_files.reserve(servers * (1 + attach.connections))
            self.by_server[place] = Connection(
                info, role, attach, self._settings, self._dialer, self._memory, self._feed, now
            )

    def _make_attach(self, plan: Plan, server_incarnation: int, connections: int) -> peer.Attach:
        home, probe = self._memory.offer()
        return peer.Attach(
            job=plan.job,
            rank=self._core.rank,
            incarnation=self._welcome.incarnation,
            token=self._welcome.token,
            server_incarnation=server_incarnation,
            generation=0,
            connections=connections,
            terms=self._terms,
            home=home,
            probe=probe,
        )

    def follow_addresses(self, now: float) -> None:
        """Look up the host names of silent servers again."""
        self._follow_plan(now)
        for connection in self.by_server.values():
            connection.follow_address(now)

    def discount_pause(self, seconds: float) -> None:
        """Extend the servers' timeouts by the seconds for which the I/O thread was blocked."""
        for connection in self.by_server.values():
            connection.heard += seconds
            connection.due += seconds if connection.open else 0.0

    def transports(self) -> dict[int, str]:
        """Return the transport to each server in use. Any thread may call it."""
        found = ((place, self.by_server.get(place)) for place in list(self.by_server))
        return {place: c.transport for place, c in found if c is not None}

    def describe(self) -> dict[str, Any]:
        """Return the counters and transports for a heartbeat, and advance the rule for float32."""
        busy = busy_time.read_thread_busy_time()
        self._core.links.savings.observe(lambda: Times(busy, self._sending.read()))
        counters = self._core.describe() | tcp_limits.describe_limits()
        known = {place: c for place, c in self.by_server.items() if not c.is_new}
        return counters | {
            "busy_seconds": round(busy, 3),
            "tcp_connections": sum(c.count for c in known.values() if not c.local),
            "links": {str(place): c.transport for place, c in known.items()},
        }

    def find_silent(self, now: float) -> dict[int, float]:
        """Return the seconds without a message, for each server silent for over ``suspect``."""
        silences = {place: now - c.heard for place, c in self.by_server.items()}
        return {place: s for place, s in silences.items() if s > self._settings.suspect}

    def find_unreached(self, now: float) -> tuple[int, ...]:
        """Return those of the silent servers to which no connection has ever been open."""
        return tuple(place for place in self.find_silent(now) if self.by_server[place].is_new)

    def list_used(self) -> tuple[int, ...] | None:
        """Return the servers to which this process connects, or None for all of the plan."""
        plan = self._core.plan
        if plan is None or len(self.by_server) == len(plan.alive):
            return None
        return tuple(sorted(self.by_server))

    def close(self) -> None:
        """Close all sockets."""
        while self.by_server:
            self.by_server.popitem()[1].close()
