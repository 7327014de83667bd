"""HTTP parsing, access control and response encoding for the monitoring endpoints. No I/O.

- Only GET and HEAD are allowed, without a body. Each connection carries one request.
- If a token is set, requests must send ``Authorization: Bearer TOKEN``. A browser cannot do that
  for the page itself, which also accepts ``?token=TOKEN``.
- Without a token, the Host header must be an IP address or localhost, to prevent DNS rebinding.
"""

from __future__ import annotations

import hmac
import ipaddress
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import parse_qs, urlsplit

PAGE: Final = "/"
TEXT: Final = "text/plain; charset=utf-8"
JSON: Final = "application/json"

_SINGLE: Final = ("host", "authorization")  # these decide access, so a repetition is ambiguous
_ALWAYS: Final = {
    "Cache-Control": "no-store",
    "Connection": "close",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class Answer(NamedTuple):
    """An HTTP response: status, body, content type and extra headers."""

    status: int
    body: bytes
    kind: str = TEXT
    headers: Mapping[str, str] = {}


class Request(NamedTuple):
    """A parsed HTTP request. Header names are lowercase."""

    method: str
    path: str
    token: str
    headers: Mapping[str, str]


def say(status: int, text: str, **headers: str) -> Answer:
    """Build a one-line plain-text HTTP response."""
    return Answer(
        status, f"{text}\n".encode(), headers={k.replace("_", "-"): v for k, v in headers.items()}
    )


def parse(head: bytes) -> Request | None:
    """Parse a request line and headers. Return None if they are not valid HTTP/1."""
    first, *lines = head.decode("latin-1").split("\r\n")
    words = first.split(" ")
    if len(words) != 3 or not words[2].startswith("HTTP/1."):
        return None
    headers: dict[str, str] = {}
    for line in filter(None, lines):
        name, colon, value = line.partition(":")
        if not colon or not name or name != name.strip():
            return None
        name, value = name.lower(), value.strip()
        if name in headers and name in _SINGLE:
            return None
        headers[name] = f"{headers[name]}, {value}" if name in headers else value  # RFC 9110, 5.3
    try:
        target = urlsplit(words[1])
        query = target.query.replace("+", "%2B")  # base64 tokens contain "+", and none a space
        token = parse_qs(query, max_num_fields=8).get("token", [""])[0]
    except ValueError:
        return None
    return Request(words[0], target.path, token, headers)


def check_access(request: Request, token: str | None) -> Answer | None:
    """Return an error response if the request's method, host or token is not allowed, else None."""
    if request.method not in ("GET", "HEAD"):
        return say(HTTPStatus.METHOD_NOT_ALLOWED, "only GET and HEAD", Allow="GET, HEAD")
    if token is None:
        if _numeric(request.headers.get("host", "")):
            return None
        return say(
            HTTPStatus.FORBIDDEN,
            "use an IP address or localhost in the URL; host names need the setting http_token",
        )
    scheme, _, given = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        given = request.token if request.path == PAGE else ""
    if hmac.compare_digest(given.strip().encode(), token.encode()):
        return None
    text = "needs the header Authorization: Bearer TOKEN; the page also takes /?token=TOKEN"
    return say(HTTPStatus.UNAUTHORIZED, text, WWW_Authenticate="Bearer")


def _numeric(host: str) -> bool:
    """Return whether a Host header is an IP address or localhost, with or without a port."""
    name, colon, port = host.rpartition(":")
    if not colon or host.endswith("]"):
        name, port = host, ""
    if port and not (port.isascii() and port.isdigit()):
        return False
    if name.lower() == "localhost":
        return True
    bracketed = name.startswith("[") and name.endswith("]")
    try:
        found = ipaddress.ip_address(name[1:-1] if bracketed else name)
    except ValueError:
        return False
    return bracketed == (found.version == 6)


def encode(answer: Answer, *, head: bool = False) -> bytes:
    """Serialize an HTTP response. With ``head``, omit the body."""
    headers = {
        "Content-Type": answer.kind,
        "Content-Length": str(len(answer.body)),
        **_ALWAYS,
        **answer.headers,
    }
    first = f"HTTP/1.1 {answer.status} {HTTPStatus(answer.status).phrase}"
    lines = [first, *(f"{name}: {value}" for name, value in headers.items()), "", ""]
    return "\r\n".join(lines).encode("latin-1") + (b"" if head else answer.body)
