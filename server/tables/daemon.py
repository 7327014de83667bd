"""The table server process: sockets, clock and signals around TableEngine."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import zmq

from gradsum.errors import ConfigError, ProtocolError
from gradsum.log import RateLimited
from gradsum.proto.address import parse_addresses
from gradsum.proto.codec import other_protocol, unpack
from gradsum.proto.control import CONTROL, Refusal, TableServerReport
from gradsum.proto.handshake import create_endpoints, issue_permit, read_terms
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.releases import RELEASE_COUNTER
from gradsum.proto.tables import (
    FROM_CONTROL,
    TO_CONTROL,
    Body,
    Connect,
    Framing,
    Granted,
    Pong,
    Rejected,
)
from gradsum.proto.transport.acceptor import Acceptor
from gradsum.proto.transport.dealer import Dealer
from gradsum.proto.transport.key_check import KeyCheck
from gradsum.proto.transport.keys import find_keys
from gradsum.proto.transport.listeners import Listeners
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import CONTROL_LIMIT, NOW, new_context
from gradsum.server.end_signals import list_end_signals
from gradsum.server.protocol.coordinator_protocol import FIRST_ANSWER
from gradsum.server.tables.drain import Drain, name_tables
from gradsum.server.tables.engine import TableEngine
from gradsum.settings.save_notes import UNSAVED
from gradsum.settings.table import Settings
from gradsum.system import machine_limits, open_files, textfile
from gradsum.system.allocator import keep_freed_memory
from gradsum.system.service_notify import notify

_LOG = logging.getLogger("gradsum.server")
_DEFAULT_SHARE: Final = 0.8  # of the available memory
_LISTED: Final = 64  # tables in a report, and ranks in a Pong
_SAME_REQUEST: Final = 1.0  # seconds in which a process group and a parent deliver one signal


def run(settings: Settings, memory: int | None, port_file: Path | None) -> int:
    """Serve tables of up to ``memory`` bytes until a signal has drained them.

    Return the exit code, which is 0 unless rows were discarded.
    """
    if settings.coordinator is None:
        raise ConfigError("no coordinator address is set", hint="pass --coordinator HOST:PORT")
    keep_freed_memory()
    open_files.raise_soft_limit()
    limit = memory or int(machine_limits.memory().available * _DEFAULT_SHARE)
    with contextlib.closing(TableServer(settings, limit)) as server:
        for number in list_end_signals():
            signal.signal(number, lambda number, _: server.handle_signal(number))
        if port_file is not None:
            textfile.announce(port_file, str(server.address))
        text = "listening on %s; connecting to the coordinator at %s"
        _LOG.info(text, server.address, settings.coordinator)
        notify("READY=1", f"table server on {server.address}")
        return server.serve()


@dataclass(eq=False)
class _Link:
    """The routes of a worker's control connection and, once it is proven, its data connection."""

    framing: Framing
    control: bytes
    data: bytes = b""


class TableServer:
    """Runs a TableEngine on one thread, and reports to the coordinator."""

    def __init__(self, settings: Settings, memory: int) -> None:
        self._settings, self._id = settings, secrets.token_hex(8)
        keys, self._terms = find_keys(settings, "server"), read_terms(settings)
        addresses = parse_addresses(settings.coordinator or "")
        self._engine = TableEngine(memory)
        self._context, self._poller, self._names = new_context(), Poller(), NameLookup()
        self._listeners = Listeners(settings, self._context, keys)
        self._listeners.register(self._poller)
        self.address = self._listeners.control_address
        self._control = Pipe(self._listeners.control, self._poller)
        self._data = Pipe(self._listeners.data, self._poller)
        self._key_check = KeyCheck(keys, "server")
        self._coordinator = Dealer(
            self._context,
            addresses,
            self._names,
            max_message=CONTROL_LIMIT,
            heartbeat=settings.suspect,
            keys=keys,
            prepare=self._key_check.watch,
        )
        self._coordinator.socket.setsockopt(zmq.SNDHWM, 4)  # old reports are of no use
        self._poller.register(self._coordinator.socket)
        self._by_control: dict[bytes, _Link] = {}
        self._acceptor: Acceptor[_Link] = Acceptor(self._data, self._listeners.guard)
        self._traffic = Counter(bytes_received=0, bytes_sent=0)
        self._limited = RateLimited(_LOG, 60.0)
        self._heard, self._next_report, self._reported = time.monotonic(), 0.0, 0
        self._is_answered = False  # by a coordinator, at any time
        self._is_stopping = False
        self._signaled: float | None = None
        self._drain: Drain | None = None

    def stop(self) -> None:
        """Make ``serve`` return. A signal handler may call this."""
        self._is_stopping = True

    def handle_signal(self, number: int) -> None:
        """Drain at the first signal, and stop at a later one.

        SIGHUP never stops the server, since a terminal that closes sends it more than once.
        """
        now = time.monotonic()
        if self._signaled is None:
            self._signaled = now
        elif number != signal.SIGHUP and now - self._signaled > _SAME_REQUEST:
            self.stop()

    def serve(self) -> int:
        """Handle requests until the server is drained or stopped, and return the exit code."""
        listeners, is_busy = self._listeners, False
        while not self._is_stopping:
            due = min(self._next_report, listeners.guard.due) - time.monotonic()
            ready = self._poller.poll(0 if is_busy else min(max(int(due * 1000) + 1, 0), 100))
            for pipe, handle in (self._control, self._on_control), (self._data, self._on_data):
                if pipe.socket in ready:
                    self._receive(pipe, handle)
            listeners.serve(ready, self._redeem, time.monotonic())
            for router, route in listeners.take_closed():
                self._close_link(self._find_link(router, route))
            if self._coordinator.socket in ready:
                self._receive_reply()
            try:
                is_busy = self._engine.initialize_next()
            except Exception as error:
                self._reject(None, error)
            self._flush()
            now = time.monotonic()
            if now >= self._next_report or self._engine.used != self._reported:
                self._report(now)
            if self._signaled is not None:
                self._advance_drain(now)
        tables = self._engine.list_tables()
        if not tables:
            return 0
        _LOG.error(
            "discarding the rows of %s; a job whose table has no other replica ends, and must be "
            "restarted from a checkpoint",
            name_tables(tables),
        )
        return UNSAVED

    def _advance_drain(self, now: float) -> None:
        settings = self._settings
        tables = self._engine.list_tables()
        if self._drain is None:
            self._drain = Drain(now, settings.drain_timeout, settings.stall_timeout)
            self._engine.drain()
            self._flush()
            self._report(now)
            notify("STOPPING=1")
            if tables:
                _LOG.info(
                    "draining: serving %s until their jobs have moved the rows to other table "
                    "servers, or have ended",
                    name_tables(tables),
                )
        if not tables:
            self.stop()
            return
        has_coordinator = now - self._heard <= settings.lease
        if warning := self._drain.observe(tables, now, has_coordinator=has_coordinator):
            _LOG.warning("%s", warning)
        if self._drain.is_overdue(now):
            self.stop()

    def close(self) -> None:
        """Close all sockets."""
        self._names.close()
        self._key_check.close()
        self._coordinator.socket.close(0)
        self._listeners.close()
        self._poller.close()
        self._context.term()

    def _receive(self, router: Pipe, handle: Callable[[bytes, bytes, Body], None]) -> None:
        for route, head, body in router.receive():
            try:
                handle(route, head, body)
            except Exception as error:  # it must not cost other jobs their tables
                self._reject(self._find_link(router.socket, route), error)
            self._flush()

    def _reject(self, link: _Link | None, error: Exception) -> None:
        if isinstance(error, ProtocolError):
            self._limited.log(logging.WARNING, "junk", "ignored a worker: %s", error.message)
            rejected = Rejected(0, "PeerLost", error.message, error.hint or "")
        else:
            self._limited.bug("a request", error)
            text = f"it has failed with {type(error).__name__}"
            rejected = Rejected(0, "PeerLost", text, "see its log")
        if link is not None:
            self._control.send(FROM_CONTROL.encode(rejected), route=link.control)
            self._close_link(link)

    # -- connections --------------------------------------------------------------------------

    def _find_link(self, router: Any, route: bytes) -> _Link | None:
        if router is self._data.socket:
            return self._acceptor.bound.get(route, (None,))[0]
        return self._by_control.get(route)

    def _on_control(self, route: bytes, head: bytes, body: Body) -> None:
        link, reply = self._by_control.get(route), None
        match unpack(head if body is None else b""):
            case ("Connect", version, *_) if version != PROTOCOL:
                error = other_protocol("Connect", version)
                reply = FROM_CONTROL.encode(Rejected(0, "Refused", error.message, error.hint or ""))
            case value if isinstance(message := TO_CONTROL.build(value), Connect):
                if link is not None:
                    raise ProtocolError("it asked for a second data connection")
                reply = FROM_CONTROL.encode(self._grant(route, message))
            case _ if link is not None:
                missing = self._engine.list_missing(link.data)[:_LISTED]
                reply = FROM_CONTROL.encode(Pong(tuple(missing)))
        if reply is not None:
            self._control.send(reply, route=route)

    def _grant(self, route: bytes, message: Connect) -> Granted:
        self._listeners.note(self._control, route)
        permit = issue_permit(self._terms, message.terms)
        endpoints = create_endpoints(permit, accepts=True)
        link = _Link(Framing(endpoints[0], is_server=True), route)
        self._acceptor.admit(link, endpoints, (self._control, route))
        self._by_control[route] = link
        return Granted(self._id, self._listeners.data_address.port, permit)

    def _redeem(self, ticket: bytes, host: str) -> bool:
        is_valid = self._acceptor.redeem_ticket(ticket)
        if not is_valid and not self._acceptor.is_revoked(ticket):
            self._limited.log(logging.WARNING, "ticket", "refused %s: it has no valid ticket", host)
        return is_valid

    def _close_link(self, link: _Link | None) -> None:
        if link is not None:
            del self._by_control[link.control]
            self._acceptor.release(link, time.monotonic())
            self._engine.disconnect(link.data)

    # -- requests -----------------------------------------------------------------------------

    def _on_data(self, route: bytes, head: bytes, body: Body) -> None:
        if (link := self._find_link(self._data.socket, route)) is None:
            if found := self._acceptor.bind(route, head, body):
                found[0].data = route
                self._listeners.note(self._data, route)
            return
        self._traffic["bytes_received"] += len(head) + len(body or b"")
        if request := link.framing.decode(head, body):
            self._engine.handle(route, *request)

    def _flush(self) -> None:
        while self._engine.outbox:
            replies, self._engine.outbox = self._engine.outbox, []
            for route, message, plain in replies:
                if (link := self._find_link(self._data.socket, route)) is not None:
                    try:
                        self._send_reply(link, message, plain)
                    except Exception as error:
                        self._reject(link, error)

    def _send_reply(self, link: _Link, message: Any, plain: Body) -> None:
        for head, body in link.framing.encode(message, plain):
            self._traffic["bytes_sent"] += len(head) + len(body or b"")
            if not self._data.send(head, body, link.data):
                self._close_link(link)
                return

    def _receive_reply(self) -> None:
        if frames := self._poller.take(self._coordinator.socket):
            self._heard = time.monotonic()
            with contextlib.suppress(ProtocolError):
                if isinstance(reply := CONTROL.decode(frames[-1].buffer), Refusal):
                    text = "the coordinator has refused this table server: %s; %s"
                    self._limited.log(logging.ERROR, "refused", text, reply.message, reply.hint)
                elif not self._is_answered:
                    self._is_answered = True
                    sys.stdout.write(f"table server ready on {self.address}\n")
                    sys.stdout.flush()

    def _report(self, now: float) -> None:
        engine, silence = self._engine, now - self._heard
        self._next_report, self._reported = now + self._settings.heartbeat, engine.used
        self._key_check.update(probe=not self._by_control)
        if keys := self._key_check.renew_keys(self._coordinator.places):
            self._listeners.change_keys(keys)
            self._poller.used.add(self._listeners.control)
            self._coordinator.change_keys(keys)
        self._coordinator.follow(silent=silence > self._settings.suspect)
        if (refusal := self._key_check.refusal) and not self._key_check.is_accepted:
            text = "cannot join the coordinator at %s: %s; %s"
            self._limited.log(logging.WARNING, "keys", text, self._settings.coordinator, *refusal)
        lease = self._settings.lease
        if silence > (lease if self._is_answered else min(lease, FIRST_ANSWER)):
            self._limited.log(
                logging.WARNING,
                "silent",
                "no answer from the coordinator at %s for %d s; check its address and keys, and "
                "that it runs the same release of gradsum",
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
            0 if engine.is_draining else machine_limits.memory().available,  # it takes no table
            dict(Counter(engine.list_tables()).most_common(_LISTED)),
            {**engine.counters, **self._traffic, RELEASE_COUNTER: 1},
            PROTOCOL,
        )
        self._poller.used.add(self._coordinator.socket)
        with contextlib.suppress(zmq.Again):
            self._coordinator.socket.send(CONTROL.encode(report), NOW)
