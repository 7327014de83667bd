"""A member's way to its coordinator: names that come and change, and the pulse."""

from __future__ import annotations

import ctypes
import select
import struct
import threading
from collections.abc import Iterator

import pytest
import zmq

from gradsum.deploy.cli import entry_point as cli
from gradsum.errors import Unreachable
from gradsum.proto.address import Address
from gradsum.proto.transport import sockets
from gradsum.proto.transport.coordinator_client import CoordinatorLink
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.liveness import new_name
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.ports import reachable
from gradsum.proto.transport.sockets import CONTROL_LIMIT, Context, Socket, bind_router, new_context
from tests.chaos.faults import Fault, Rule
from tests.chaos.proxy import Proxy
from tests.support.held_port import held_port
from tests.support.polling import until

NAME = "coordinator.test"


class Book:
    """Says where NAME is, in place of the system; None: nowhere yet. ``hold``: until it is set
    look-ups last."""

    def __init__(self, place: str | None) -> None:
        self.place = place
        self.hold = threading.Event()
        self.hold.set()

    def resolve(self, host: str) -> str:
        if host != NAME:
            return host
        self.hold.wait(10.0)
        if self.place is None:
            raise Unreachable(f"host {host!r} is not known: planted")
        return self.place


@pytest.fixture
def book(monkeypatch: pytest.MonkeyPatch) -> Book:
    found = Book("127.0.0.1")
    monkeypatch.setattr(sockets, "resolve", found.resolve)
    monkeypatch.setattr("gradsum.proto.transport.name_lookup.LOOKUP_INTERVAL", 0.01)
    return found


@pytest.fixture
def context(no_leaks: None) -> Iterator[Context]:
    found = new_context()
    yield found
    found.destroy(linger=0)


def link_to(
    context: Context, port: int, name: bytes = b"pulse", host: str = NAME
) -> CoordinatorLink:
    return CoordinatorLink(
        context, [Address(host, port)], NameLookup(), pulse=name, heartbeat=0.5, keys=None
    )


def hears(router: Socket, link: CoordinatorLink, text: bytes = b"hello") -> bool:
    """Whether what is said now comes in here."""
    try:
        link.socket.send(text, zmq.NOBLOCK)
    except zmq.Again:
        return False
    while router.poll(200, zmq.POLLIN):
        if message := router.recv_multipart()[1]:  # else it is the greeting of the pulse
            return message == text
    return False


def echoes(router: Socket, pulse: bytes, message: bytes) -> bool:
    """Whether the pulse answers here."""
    try:
        router.send_multipart((pulse, message))
    except zmq.ZMQError:  # not connected yet
        return False
    while router.poll(2000, zmq.POLLIN):
        if (received := router.recv_multipart()) != [pulse, b""]:  # the greeting
            return received == [pulse, message]
    return False


def test_a_name_that_is_published_late_is_found(
    context: Context, book: Book, caplog: pytest.LogCaptureFixture
) -> None:
    book.place = None
    router, address = bind_router(context, "127.0.0.1", 0, max_message=1000)
    link = link_to(context, address.port)
    until(lambda: link.missing, what="the name is missed")
    assert not link.follow(silent=True)
    assert link.missing == f"host '{NAME}' is not known: planted"
    book.place = "127.0.0.1"
    until(lambda: link.follow(silent=True), what="it is found")
    until(lambda: hears(router, link), what="it is heard")
    assert not link.missing
    assert len([r for r in caplog.records if r.levelname == "WARNING"]) == 1
    link.close(0)


def test_a_host_name_whose_address_changes_is_resolved_again(context: Context, book: Book) -> None:
    before, address = bind_router(context, "127.0.0.1", 0, max_message=1000)
    after, _ = bind_router(context, "127.0.0.2", address.port, max_message=1000, insecure=True)
    link = link_to(context, address.port)
    until(lambda: not link.follow(silent=False) and hears(before, link), what="it is heard")
    until(lambda: echoes(before, b"pulse", b"1"), what="its pulse is felt")
    book.place = "127.0.0.2"
    assert not link.follow(silent=False), "whoever answers is not looked for"
    until(lambda: link.follow(silent=True), what="it is found again")
    until(lambda: hears(after, link, b"moved"), what="it is heard there")
    until(lambda: echoes(after, b"pulse", b"2"), what="its pulse is felt there")
    while before.poll(0, zmq.POLLIN):  # only what was repeated before the address changed
        assert before.recv_multipart()[1] in (b"hello", b"1")
    link.close(0)


def test_nobody_waits_for_a_look_up_that_lasts(context: Context, book: Book) -> None:
    book.hold.clear()
    link = link_to(context, 9)
    assert not link.follow(silent=True)
    with pytest.raises(zmq.Again):
        link.socket.send(b"hello", zmq.NOBLOCK)
    link.close(0)
    book.hold.set()


def test_a_pulse_answers_while_no_python_runs(context: Context, book: Book) -> None:
    """The question waits at the router's side, and the answer is there when Python goes on."""
    router, address = bind_router(context, "127.0.0.1", 0, max_message=CONTROL_LIMIT)
    name = new_name()
    link = link_to(context, address.port, name, host="127.0.0.1")
    until(lambda: echoes(router, name, b"1"), what="its pulse is felt")
    router.send_multipart((name, b"2"))
    watched = ctypes.create_string_buffer(struct.pack("ihh", router.FD, select.POLLIN, 0))
    while not router.EVENTS & zmq.POLLIN:
        assert ctypes.PyDLL(None).poll(watched, 1, 20_000)  # keeps the GIL
    assert router.recv_multipart(zmq.NOBLOCK) == [name, b"2"]
    link.close(0)


def test_a_link_with_keys_reconnects_after_a_replayed_message(context, tmp_path):
    assert cli.main(["keygen", str(tmp_path / "keys")]) == 0
    router = context.socket(zmq.ROUTER)
    router.curve_secretkey, router.curve_server = (
        Keys(tmp_path / "keys", "coordinator").secret,
        True,
    )
    proxy = Proxy(1)
    proxy.listen(port := router.bind_to_random_port("tcp://127.0.0.1"))
    link = CoordinatorLink(
        context,
        [Address(proxy.host, port)],
        NameLookup(),
        pulse=b"pulse",
        heartbeat=0,
        keys=Keys(tmp_path / "keys", "worker"),
    )
    try:
        link.socket.send(b"first")
        router.rcvtimeo = 30_000
        greeting, first = sorted((router.recv_multipart() for _ in range(2)), key=lambda m: m[1])
        assert greeting == [b"pulse", b""]
        proxy.rules(Rule(Fault(repeat=1), way="down"))
        router.send_multipart(first)

        def closed():
            while link.socket.poll(0):
                link.socket.recv()
            return not link.socket.poll(0, zmq.POLLOUT)

        until(closed, what="the replay closes the connection")
        proxy.rules()
        assert link.follow(silent=True)
        until(lambda: hears(router, link), what="it is heard again")
    finally:
        link.close(0)
        proxy.close()


def test_a_pulse_socket_identifies_itself_on_every_connection(context: Context, book: Book) -> None:
    """A restarted coordinator would close a silent one."""
    with held_port() as port:
        router, address = bind_router(context, "127.0.0.1", port, max_message=CONTROL_LIMIT)
        link = link_to(context, port, name := new_name(), host="127.0.0.1")
        assert router.poll(20_000) and router.recv_multipart() == [name, b""]
        router.close(0)

        until(lambda: reachable(*address, 1.0) is not None, what="the port is free")
        router, _ = bind_router(context, *address, max_message=CONTROL_LIMIT)
    assert router.poll(20_000) and router.recv_multipart() == [name, b""]
    link.close(0)
