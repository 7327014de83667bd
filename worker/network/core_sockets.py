"""CoreSockets: the sockets between a protocol core and its servers, for workers and for relays.

It passes messages of the servers to the core, and sends what the core wants to send. Pushes queue
here until the sockets are served. Used by one thread only.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection
from typing import Any, Final

from gradsum.proto import data, peer
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.transport.keys import RELAY
from gradsum.scheduler.members.reachability import SILENT
from gradsum.scheduler.plan.plan import Plan
from gradsum.worker.network.connection import Connection
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol import core as protocol
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import SendPush

TURN: Final = 0.05
"""Seconds of sending after which received messages are processed again."""


class CoreSockets:
    """outgoing: pushes that wait to be sent. feed: gives an event to the core, and its actions to
    ``carry_out``."""

    def __init__(
        self,
        servers: ServerConnections,
        feed: Callable[[Any, float], None],
        timeline: Timeline | None = None,
    ) -> None:
        self.core: Core | None = None
        self.outgoing: deque[SendPush] = deque()
        self._servers = servers
        self._feed = feed
        self._timeline = timeline

    @property
    def plan(self) -> Plan | None:
        """The plan that the core uses."""
        return None if self.core is None else self.core.plan

    def turn(self, events: Collection[Any], now: float) -> None:
        """Process the messages on these sockets, then send pushes."""
        for connection in self._servers:
            if connection.control in events:
                self._hear(connection, now)
            if connection.data in events:
                self._receive(connection, now)
        self._send_pushes(now)
        self._servers.warm.cool(now)

    def flush(self, now: float) -> None:
        """Send the core's control messages to the servers."""
        core, servers = self.core, self._servers
        if core is None or core.plan is None:
            return
        for server, records in core.drain(now).items():
            envelope = peer.Envelope(
                PROTOCOL,
                core.plan.job,
                core.plan.epoch,
                core.rank,
                core.incarnation,
                servers.incarnation(server),
                servers.generation(server),
                tuple(records),
            )
            servers.tell(server, envelope)

    def connect(self, plan: Plan, now: float) -> None:
        """A plan has taken effect: connect to its new servers, and to no lost one. Open rounds are
        pushed again under the new plan."""
        for server in [c.info.number for c in self._servers]:
            if server not in plan.alive:
                self._servers.drop(server)
        role = RELAY if plan.relayed else "server"
        for server in self._servers.missing((plan.servers[place] for place in plan.alive), role):
            self._reconnect(server, now)

    def carry_out(self, action: protocol.Action, now: float) -> None:
        """An action that concerns the sockets."""
        match action:
            case protocol.SendPush():
                self.outgoing.append(action)
            case protocol.SendAttach():
                self._attach(action.server)
            case protocol.Reconnect():
                self._reconnect(action.server, now, remote=action.remote)
            case protocol.Linked():
                self._servers.linked(action.server, action.local)

    def describe(self, now: float, suspect: float) -> dict[str, Any]:
        """For ``gradsum status``: counters, the transport to each server, and those that have been
        silent for ``suspect`` seconds."""
        links = {str(server): how for server, how in self._servers.transports().items()}
        core, found = self.core, {"links": links}
        if core is None:
            return found
        silent = core.links.silent(now, suspect)
        return (
            core.describe(time.thread_time())
            | found
            | {SILENT: {str(server): seconds for server, seconds in silent.items()}}
        )

    def _hear(self, connection: Connection, now: float) -> None:
        while (envelope := connection.hear()) is not None:
            if self._timeline is not None:
                self._timeline.heard(envelope.records)
            self._feed(
                protocol.Records(
                    connection.info.number,
                    envelope.epoch,
                    envelope.server_incarnation,
                    envelope.records,
                ),
                now,
            )

    def _receive(self, connection: Connection, now: float) -> None:
        server = connection.info.number
        for received in self._servers.receive(connection):
            if received is None:
                self._reconnect(server, now, remote=True)
            elif received[0].kind == data.ATTACH:
                self._feed(strange(server, received[0]), now)
            else:
                self._take_sum(protocol.SumFrame(server, *received), now)

    def _take_sum(self, event: protocol.SumFrame, now: float) -> None:
        if self._timeline is None or self.core is None:
            self._feed(event, now)
        else:
            self._timeline.takes(event, self.core, self._run(), lambda sum_: self._feed(sum_, now))

    def _send_pushes(self, now: float) -> None:
        """Send pushes for TURN seconds at most. Copying them into shared memory takes time, and a
        sum that has arrived meanwhile may unblock other ranks."""
        while self.outgoing:
            push = self.outgoing.popleft()
            if self._timeline is not None and push.header.kind != data.GIVEN:
                self._timeline.leaves(push, self._run())
            self._servers.send(push)
            if time.monotonic() - now > TURN:
                return

    def _run(self) -> str:
        """The id of the plan's coordinator, which distinguishes runs in a timeline."""
        return "" if self.plan is None else self.plan.message.coordinator

    def _attach(self, server: int) -> None:
        core = self.core
        if core is not None and core.plan is not None:
            header = data.attach(
                core.plan.job,
                core.plan.epoch,
                core.rank,
                core.incarnation,
                self._servers.generation(server),
                core.token,
            )
            self._servers.attach(server, header)

    def _reconnect(self, server: int, now: float, *, remote: bool = False) -> None:
        generation, local = self._servers.renew(server, remote=remote)
        self.outgoing = deque(push for push in self.outgoing if push.server != server)
        self._feed(protocol.Connected(server, generation, local), now)


def strange(server: int, header: data.Header) -> protocol.Records:
    """A server has answered on an unidentified data connection, because ZeroMQ has reconnected.
    The event is the one with which servers report this on the control connection."""
    return protocol.Records(server, header.epoch, header.server_incarnation, (peer.Stranger(),))
