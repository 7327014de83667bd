"""What requests for the monitoring may ask."""

from __future__ import annotations

import pytest

from gradsum.proto.http.request import check_access, encode, parse, say

TOKEN = "0123456789abcdef"


def status(target: str = "/metrics", *lines: str, method: str = "GET", token: str = "") -> int:
    """0 if the request is let in, -1 if it is not valid."""
    request = parse("\r\n".join((f"{method} {target} HTTP/1.1", *lines)).encode())
    if request is None:
        return -1
    refusal = check_access(request, token or None)
    return 0 if refusal is None else refusal.status


@pytest.mark.parametrize(
    "host",
    [
        "127.0.0.1",
        "127.0.0.1:7790",
        "localhost:80",
        "LocalHost",
        "[::1]:7790",
        "[::1]",
        "10.0.0.1:1",
    ],
)
def test_without_a_token_a_numeric_host_is_let_in(host: str) -> None:
    assert status("/", f"Host: {host}") == 0


@pytest.mark.parametrize(
    "host",
    [
        "site.example",
        "127.0.0.1.example:80",
        "localhost.example",
        "",
        "::1",
        "[1.2.3.4]",
        "127.0.0.1:80@x",
        "127.0.0.1:x",
    ],
)
def test_without_a_token_a_name_is_refused_since_it_may_lead_elsewhere(host: str) -> None:
    assert status("/", f"Host: {host}") == 403


def test_without_a_host_nothing_is_answered() -> None:
    assert status() == 403


def test_with_a_token_each_request_needs_it() -> None:
    assert status("/metrics", "Host: a.example", f"Authorization: Bearer {TOKEN}", token=TOKEN) == 0
    assert status("/metrics", f"authorization: bearer {TOKEN}", token=TOKEN) == 0
    for line in (
        "Host: 127.0.0.1",
        "Authorization: Bearer",
        f"Authorization: Basic {TOKEN}",
        f"Authorization: Bearer {TOKEN}x",
        "Authorization: Bearer \xe9",
    ):
        assert status("/healthz", line, token=TOKEN) == 401


def test_only_the_page_takes_the_token_in_its_address() -> None:
    assert status(f"/?token={TOKEN}", token=TOKEN) == 0
    assert status("/?token=wrong", token=TOKEN) == 401
    assert status(f"/metrics?token={TOKEN}", token=TOKEN) == 401


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "get", "TRACE"])
def test_nothing_can_be_changed(method: str) -> None:
    assert status("/", "Host: 127.0.0.1", method=method) == 405


@pytest.mark.parametrize(
    "head",
    [
        b"",
        b"GET /",
        b"GET / HTTP/2",
        b"GET  / HTTP/1.1",
        b"GET / HTTP/1.1\r\nno colon",
        b"GET / HTTP/1.1\r\nHost: a\r\nhost: b",
        b"GET / HTTP/1.1\r\nAuthorization: a\r\nAuthorization: b",
        b"GET / HTTP/1.1\r\n folded: x",
        b"GET http://[x HTTP/1.1",
        b"GET /?" + b"a=1&" * 9 + b" HTTP/1.1",
        b"\xff\x00\r\n",
    ],
)
def test_what_is_no_request_is_not_taken_for_one(head: bytes) -> None:
    assert parse(head) is None


def test_a_repeated_list_header_is_combined() -> None:
    request = parse(b"GET / HTTP/1.1\r\nX-Forwarded-For: a\r\nX-Forwarded-For: b")
    assert request is not None and request.headers == {"x-forwarded-for": "a, b"}


@pytest.mark.parametrize("written", ["ab+cd/ef==", "ab%2Bcd%2Fef%3D%3D"])
def test_a_base64_token_keeps_its_plus(written: str) -> None:
    request = parse(f"GET /?token={written} HTTP/1.1".encode())
    assert request is not None and check_access(request, "ab+cd/ef==") is None


def test_an_answer_to_head_has_the_length_and_no_body() -> None:
    answer = say(405, "no", Allow="GET, HEAD")
    raw = encode(answer)
    assert raw.startswith(b"HTTP/1.1 405 Method Not Allowed\r\n")
    assert raw.endswith(b"\r\nAllow: GET, HEAD\r\n\r\nno\n")
    assert encode(answer, head=True) == raw.removesuffix(b"no\n")
    assert b"\r\nContent-Length: 3\r\n" in raw
