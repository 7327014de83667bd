"""The table server process: sockets, clock and signals around TableEngine."""

from __future__ import annotations

import contextlib
import hmac
import logging
import os
import secrets
import signal
import socket
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final

import zmq

from gradsum.errors import ConfigError, ProtocolError
from gradsum.log import RateLimited
from gradsum.proto.address import parse_addresses
from gradsum.proto.codec import other_protocol
from gradsum.proto.control import CONTROL, Refusal, TableServerReport
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.sealing import SECRET_BYTES, TICKET_BYTES
from gradsum.proto.tables import (
    FROM_CONTROL,
    TO_CONTROL,
    Connect,
    Framing,
    Granted,
    Pong,
    Rejected,
)
from gradsum.proto.transport.dealer import Dealer
from gradsum.proto.transport.keys import keys_of
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import BATCH, Poller
from gradsum.proto.transport.sockets import CONTROL_LIMIT, NOW, new_context
from gradsum.server.network.shard import Listeners
from gradsum.server.tables.engine import TableEngine
from gradsum.settings.table import Settings
from gradsum.system import machine_limits, open_files, textfile
from gradsum.system.allocator import keep_freed_memory
from gradsum.system.service_notify import notify

_LOG = logging.getLogger("gradsum.server")
_DEFAULT_SHARE: Final = 0.8  # of the available memory
_LISTED: Final = 64  # tables in a report, and ranks in a Pong


def run(settings: Settings, memory: int | None, port_file: Path | None) -> int:
    """Serve tables of up to ``memory`` bytes until SIGTERM or SIGINT, and return the exit code."""
    if settings.coordinator is None:
        raise ConfigError("no coordinator address is set", hint="pass --coordinator HOST:PORT")
    keep_freed_memory()
    open_files.raise_soft_limit()
    limit = memory or int(machine_limits.memory().available * _DEFAULT_SHARE)
    with contextlib.closing(TableServer(settings, limit)) as server:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: server.stop())
        if port_file is not None:
            textfile.announce(port_file, str(server.address))
        sys.stdout.write(f"table server ready on {server.address}\n")
        sys.stdout.flush()
        notify("READY=1", f"table server on {server.address}")
        server.serve()
    return 0


class _Link:
    """A worker's control connection and, once its ticket is proven, its data connection."""

    def __init__(self, control: bytes, granted: Granted) -> None:
        self.control, self.data, self.ticket = control, b"", granted.ticket
        self.is_redeemed = False
        self.framing = Framing(granted, is_server=True)


class TableServer:
    """Runs a TableEngine on one thread, and reports to the coordinator."""

    def __init__(self, settings: Settings, memory: int) -> None:
        self._settings, self._id = settings, secrets.token_hex(8)
        self._keys = keys = keys_of(settings, "server")
        addresses = parse_addresses(settings.coordinator or "")
        self._engine = TableEngine(memory)
        self._context, self._poller, self._names = new_context(), Poller(), NameLookup()
        self._listeners = Listeners(settings, self._context, keys, watch=True)
        self._listeners.register(self._poller)
        self.address = self._listeners.control_address
        self._control = Pipe(self._listeners.control, self._poller)
        self._data = Pipe(self._listeners.data, self._poller)
        self._coordinator = Dealer(
            self._context,
            addresses,
            self._names,
            max_message=CONTROL_LIMIT,
            heartbeat=settings.suspect,
            keys=keys,
        )
        self._coordinator.socket.setsockopt(zmq.SNDHWM, 4)  # old reports are of no use
        self._poller.register(self._coordinator.socket)
        self._by_control: dict[bytes, _Link] = {}
        self._by_ticket: dict[bytes, _Link] = {}
        self._by_data: dict[bytes, _Link] = {}
        self._traffic = Counter(bytes_received=0, bytes_sent=0)
        self._limited = RateLimited(_LOG, 60.0)
        self._heard, self._next_report, self._reported = time.monotonic(), 0.0, 0
        self._is_stopping = False

    def stop(self) -> None:
        """Make ``serve`` return. A signal handler may call this."""
        self._is_stopping = True

    def serve(self) -> None:
        """Handle requests until ``stop`` is called."""
        listeners, is_busy = self._listeners, False
        while not self._is_stopping:
            due = min(self._next_report, listeners.guard.due) - time.monotonic()
            ready = self._poller.poll(0 if is_busy else min(max(int(due * 1000) + 1, 0), 100))
            if listeners.gate.socket in ready:
                listeners.gate.answer(self._redeem)
            for pipe, handle in (self._control, self._on_control), (self._data, self._on_data):
                if pipe.socket in ready:
                    self._receive(pipe, handle)
            for router, route in listeners.take_closed():
                self._close_link(self._find_link(router, route))
            if self._coordinator.socket in ready:
                self._receive_reply()
            is_busy = self._engine.initialize_next()
            self._flush()
            now = time.monotonic()
            if now >= listeners.guard.due:
                listeners.guard.check(now)
            if now >= self._next_report or self._engine.used != self._reported:
                self._report(now)
        if tables := sorted(self._engine.list_tables()):
            _LOG.warning(
                "discarding the rows of %s; a job whose table has no other replica ends",
                ", ".join(map(repr, tables[:_LISTED])),
            )

    def close(self) -> None:
        """Close all sockets."""
        self._names.close()
        self._coordinator.socket.close(0)
        self._listeners.close()
        self._poller.close()
        self._context.term()

    def _receive(self, router: Pipe, handle: Any) -> None:
        for _ in range(BATCH):
            frames = self._poller.take(router.socket)
            if frames is None:
                return
            route = frames[0].bytes
            try:
                self._listeners.note(router.socket, frames[-1], route)
                if not 2 <= len(frames) <= 3:
                    raise ProtocolError(f"it sent a message of {len(frames) - 1} parts")
                handle(route, *frames[1:])
            except ProtocolError as error:
                self._limited.log(logging.WARNING, "junk", "ignored a worker: %s", error.message)
                if link := self._find_link(router.socket, route):
                    rejected = Rejected(0, "PeerLost", error.message, error.hint or "")
                    self._control.send(FROM_CONTROL.encode(rejected), route=link.control)
                    self._close_link(link)
            self._flush()

    # -- connections --------------------------------------------------------------------------

    def _find_link(self, router: Any, route: bytes) -> _Link | None:
        return (self._by_data if router is self._data.socket else self._by_control).get(route)

    def _on_control(self, route: bytes, head: zmq.Frame, _: zmq.Frame | None = None) -> None:
        message, link = TO_CONTROL.decode(head.buffer), self._by_control.get(route)
        reply: Any
        if not isinstance(message, Connect):
            if link is None:
                return
            reply = Pong(tuple(self._engine.list_missing(link.data)[:_LISTED]))
        elif link is not None:
            raise ProtocolError("it asked for a second data connection")
        elif message.protocol != PROTOCOL:
            error = other_protocol("Connect", message.protocol)
            reply = Rejected(0, "Refused", error.message, error.hint or "")
        else:
            reply = Granted(
                self._id,
                self._listeners.data_address.port,
                secrets.token_bytes(TICKET_BYTES),
                secrets.token_bytes(SECRET_BYTES),
                secrets.token_bytes(SECRET_BYTES),
                encrypt=self._keys is not None and (self._settings.encrypt or message.encrypt),
                checksum=self._settings.checksum or message.checksum,
            )
            self._by_control[route] = self._by_ticket[reply.ticket] = link = _Link(route, reply)
            self._listeners.guard.trust(link, int(head.get(zmq.SRCFD)))
        self._control.send(FROM_CONTROL.encode(reply), route=route)

    def _redeem(self, ticket: bytes, host: str) -> bool:
        link = self._by_ticket.get(ticket)
        if link is None or link.is_redeemed:
            self._limited.log(logging.WARNING, "ticket", "refused %s: it has no valid ticket", host)
            return False
        link.is_redeemed = True
        return True

    def _prove(self, route: bytes, head: zmq.Frame) -> None:
        """Bind a data connection to the link whose secret its first message proves."""
        link = self._by_ticket.get(head.bytes[:TICKET_BYTES])
        if link is not None:
            if not hmac.compare_digest(head.bytes, link.framing.expected_proof):
                raise ProtocolError("its data connection has a wrong proof")
            link.data, self._by_data[route] = route, self._by_ticket.pop(link.ticket)
            self._listeners.guard.trust(link, int(head.get(zmq.SRCFD)))
            self._data.send(link.framing.proof, route=route)

    def _close_link(self, link: _Link | None) -> None:
        if link is not None:
            del self._by_control[link.control]
            self._by_ticket.pop(link.ticket, None)
            self._by_data.pop(link.data, None)
            self._listeners.guard.release(link, time.monotonic())
            self._engine.disconnect(link.data)

    # -- requests -----------------------------------------------------------------------------

    def _on_data(self, route: bytes, first: zmq.Frame, second: zmq.Frame | None = None) -> None:
        if (link := self._by_data.get(route)) is None:
            self._prove(route, first)
            return
        self._traffic["bytes_received"] += len(first) + len(second or b"")
        body = None if second is None else second.buffer
        self._engine.handle(route, *link.framing.decode(first.bytes, body))

    def _flush(self) -> None:
        while self._engine.outbox:
            replies, self._engine.outbox = self._engine.outbox, []
            for route, message, plain in replies:
                if (link := self._by_data.get(route)) is not None:
                    head, body = link.framing.encode(message, plain)
                    self._traffic["bytes_sent"] += len(head) + len(body or b"")
                    if not self._data.send(head, body, route):
                        self._close_link(link)

    def _receive_reply(self) -> None:
        if frames := self._poller.take(self._coordinator.socket):
            self._heard = time.monotonic()
            with contextlib.suppress(ProtocolError):
                if isinstance(reply := CONTROL.decode(frames[-1].buffer), Refusal):
                    text = "the coordinator has refused this table server: %s; %s"
                    self._limited.log(logging.ERROR, "refused", text, reply.message, reply.hint)

    def _report(self, now: float) -> None:
        engine, silence = self._engine, now - self._heard
        self._next_report, self._reported = now + self._settings.heartbeat, engine.used
        self._coordinator.follow(silent=silence > self._settings.suspect)
        if silence > self._settings.lease:
            self._limited.log(
                logging.WARNING,
                "silent",
                "no answer from the coordinator at %s for %d s; check its address and keys",
                self._settings.coordinator,
                silence,
            )
        report = TableServerReport(
            self._id,
            str(self.address),
            socket.gethostname(),
            os.getpid(),
            engine.memory,
            engine.used,
            machine_limits.memory().available,
            dict(Counter(engine.list_tables()).most_common(_LISTED)),
            {**engine.counters, **self._traffic},
        )
        self._poller.used.add(self._coordinator.socket)
        with contextlib.suppress(zmq.Again):
            self._coordinator.socket.send(CONTROL.encode(report), NOW)
