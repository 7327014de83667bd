"""The HTTP server of the monitoring: its limits, and what it leaves alone."""

from __future__ import annotations

import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import pytest

from gradsum.errors import ConfigError
from gradsum.proto.http import server as http_server
from gradsum.proto.http.request import Answer, say
from gradsum.proto.http.server import HttpServer

GET = b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"


async def hello() -> Answer:
    return say(200, "hello")


@contextmanager
def serving(route: Callable[[], Awaitable[Answer]] = hello) -> Iterator[HttpServer]:
    server = HttpServer("127.0.0.1", 0, token=None, insecure=False)
    server.start({"/metrics": route})
    try:
        yield server
    finally:
        server.close()


def connect(server: HttpServer) -> socket.socket:
    return socket.create_connection(server.address, timeout=20.0)


def ask(server: HttpServer, request: bytes = GET) -> bytes:
    """All that comes back until the server closes the connection."""
    with connect(server) as client:
        client.sendall(request)
        return b"".join(iter(lambda: client.recv(65_536), b""))


def test_it_answers_and_leaves_nothing_behind(no_leaks: None) -> None:
    with serving() as server:
        assert ask(server).endswith(b"\r\n\r\nhello\n")
        assert ask(server, GET.replace(b"GET", b"HEAD")).endswith(b"\r\n\r\n")
        assert ask(server, GET.replace(b"metrics", b"other")).startswith(b"HTTP/1.1 404 ")
        assert ask(server, GET.replace(b"GET", b"POST") + b"body").startswith(b"HTTP/1.1 405 ")
        assert ask(server, b"nonsense\r\n\r\n").startswith(b"HTTP/1.1 400 ")
        assert ask(server, GET[:-2] + b"X: " + b"x" * 9_000 + b"\r\n\r\n")[:13] == b"HTTP/1.1 431 "


def test_silent_clients_are_cut_off_and_then_others_have_their_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_server, "REQUEST_TIMEOUT", 0.2)
    monkeypatch.setattr(http_server, "OPEN", 3)
    with serving() as server:
        silent = [connect(server)]
        silent[0].sendall(GET[:20])
        silent += [connect(server) for _ in range(2)]
        for client in silent:
            assert client.recv(10) == b""
            client.close()
        monkeypatch.setattr(http_server, "REQUEST_TIMEOUT", 20.0)
        assert ask(server).endswith(b"hello\n")


def test_idle_connections_do_not_delay_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "REQUEST_TIMEOUT", 600.0)
    monkeypatch.setattr(http_server, "OPEN", 3)
    with serving() as server:
        idle = [connect(server) for _ in range(6)]
        assert ask(server).endswith(b"hello\n")
        assert idle[0].recv(10) == b""
        for client in idle:
            client.close()


def test_a_flood_is_answered_at_the_limited_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "RATE", 100.0)
    monkeypatch.setattr(http_server, "BURST", 2)
    with serving() as server:
        time.sleep(0.05)  # an idle server saves up no more than its burst
        start = time.monotonic()
        assert all(ask(server).endswith(b"hello\n") for _ in range(12))
        assert time.monotonic() - start >= 0.095


def test_an_answer_serves_all_who_ask_soon_after(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[int] = []

    async def count() -> Answer:
        made.append(1)
        return say(200, str(len(made)))

    monkeypatch.setattr(http_server, "MIN_CACHE_AGE", 1000.0)
    with serving(count) as server:
        assert {ask(server)[-2:] for _ in range(5)} == {b"1\n"}


def test_an_exception_is_reported_and_the_server_continues(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def fail() -> Answer:
        raise ZeroDivisionError("planted")

    with serving(fail) as server:
        assert ask(server).startswith(b"HTTP/1.1 500 ")
        assert ask(server).startswith(b"HTTP/1.1 500 ")
    assert "planted" in caplog.text


@pytest.mark.parametrize("host", ["0.0.0.0", "192.0.2.1", "::"])
def test_other_addresses_need_a_token_or_insecure(host: str) -> None:
    with pytest.raises(ConfigError, match="refusing") as caught:
        HttpServer(host, 0, token=None, insecure=False)
    assert caught.value.hint
    assert "GRADSUM_HTTP_TOKEN" in caught.value.hint
    assert "--insecure" in caught.value.hint


def test_a_port_in_use_is_named(no_leaks: None) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(ConfigError, match=f"127.0.0.1:{port}: Address already in use"):
            HttpServer("127.0.0.1", port, token=None, insecure=False)
