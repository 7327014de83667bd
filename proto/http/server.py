"""A small HTTP server for the monitoring endpoints, which runs on its own thread.

To bound the CPU time that many or slow clients can use, connections are accepted at a limited rate.
The rest wait in the kernel's backlog, which drops any excess. Responses are cached for half a
second, or longer if they are expensive to build. A new connection displaces an idle one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Final

from gradsum.errors import ConfigError, Unreachable
from gradsum.log import RateLimited
from gradsum.proto.address import (
    Address,
    AddressUnavailable,
    bind_error_class,
    is_loopback,
    parse_address,
)
from gradsum.proto.http.request import Answer, check_access, encode, parse, say
from gradsum.proto.transport.sockets import resolve
from gradsum.settings.table import Settings

OPEN: Final = 16  # maximum concurrent connections
RATE: Final = 20.0  # average connections per second
BURST: Final = 20  # burst size of the rate limit
MAX_REQUEST_BYTES: Final = 8 << 10  # bytes of a request
REQUEST_TIMEOUT: Final = 5.0  # seconds to read a request and send its response
MIN_CACHE_AGE: Final = 0.5  # seconds for which every response is cached
MAX_CACHE_AGE: Final = 2.0  # seconds, for responses that are slow to build
CACHE_COST_FACTOR: Final = 20  # cache age per build time: building takes 5% of the time

Route = Callable[[], Awaitable[Answer]]

_LOG = logging.getLogger("gradsum.http")


class HttpServer:
    """An HTTP server that binds its port on construction and serves requests after ``start``.

    ``address`` holds the bound port.
    """

    def __init__(self, host: str, port: int, *, token: str | None, insecure: bool) -> None:
        """Create an HTTP server and bind its port. Call ``start`` to serve requests.

        Raises ConfigError if the port is in use, or if the address is not loopback and neither a
        token nor ``insecure`` is set.
        """
        self._token = token
        self._silent: dict[Any, None] = {}  # the tasks that have no request yet, the oldest first
        self._socket = _listen(host, port, safe=insecure or token is not None)
        self.address = Address(*self._socket.getsockname()[:2])
        self._routes: Mapping[str, Route] = {}
        self._cache: dict[str, tuple[float, Answer]] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._limited = RateLimited(_LOG, 60.0)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="gradsum-http", daemon=True)
        self._stop = asyncio.Event()

    def start(self, routes: Mapping[str, Route]) -> None:
        """Start serving. ``routes`` maps paths to handlers, which run on the server's thread."""
        self._routes = routes
        self._locks = {path: asyncio.Lock() for path in routes}
        self._thread.start()

    def close(self) -> None:
        """Close the port and all connections."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join(REQUEST_TIMEOUT)
        self._socket.close()
        if not self._thread.is_alive():
            self._loop.close()

    # -- connections ----------------------------------------------------------------------------

    def _run(self) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._serve())

    async def _serve(self) -> None:
        accepting = asyncio.create_task(self._accept())
        await self._stop.wait()
        tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(accepting, *tasks, return_exceptions=True)

    async def _accept(self) -> None:
        """Accept connections within rate and concurrency limits, which asyncio's servers do not
        have."""
        slots, tasks = asyncio.Semaphore(OPEN), set[asyncio.Task[None]]()
        left, since = float(BURST), time.monotonic()

        def over(task: asyncio.Task[None]) -> None:
            tasks.discard(task)
            self._silent.pop(task, None)
            slots.release()

        while True:
            if left < 1:
                await asyncio.sleep((1 - left) / RATE)
            try:
                connection, _ = await self._loop.sock_accept(self._socket)
            except OSError as error:  # no descriptor is free, or the client is gone already
                self._limited.log(logging.WARNING, "accept", "%s", error)
                continue
            finally:
                now = time.monotonic()
                left, since = min(left + (now - since) * RATE, BURST) - 1, now
            if slots.locked() and self._silent:
                next(iter(self._silent)).cancel()
            try:
                await slots.acquire()
            except asyncio.CancelledError:
                connection.close()
                raise
            task = asyncio.create_task(self._handle_connection(connection))
            tasks.add(task)
            task.add_done_callback(over)
            self._silent[task] = None
            await asyncio.sleep(0)  # a task that is cancelled before it starts closes nothing

    async def _handle_connection(self, connection: socket.socket) -> None:
        """Serve one HTTP request and close the connection."""
        try:
            reader, writer = await asyncio.open_connection(sock=connection, limit=MAX_REQUEST_BYTES)
        except OSError:
            connection.close()
            return
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT):
                writer.write(await self._reply(reader))
                await writer.drain()
                writer.close()
                await writer.wait_closed()
        except TimeoutError, OSError, asyncio.IncompleteReadError:
            pass  # the client was too slow, or disconnected
        finally:
            writer.transport.abort()

    async def _reply(self, reader: asyncio.StreamReader) -> bytes:
        try:
            request = parse((await reader.readuntil(b"\r\n\r\n"))[:-4])
        except asyncio.LimitOverrunError:
            status = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
            return encode(say(status, f"a request has at most {MAX_REQUEST_BYTES} bytes"))
        finally:
            self._silent.pop(asyncio.current_task(), None)
        if request is None:
            return encode(say(HTTPStatus.BAD_REQUEST, "malformed HTTP request"))
        answer = check_access(request, self._token)
        if answer is None:
            answer = await self._answer(request.path)
        return encode(answer, head=request.method == "HEAD")

    async def _answer(self, path: str) -> Answer:
        route = self._routes.get(path)
        if route is None:
            return say(HTTPStatus.NOT_FOUND, f"available paths: {', '.join(self._routes)}")
        async with self._locks[path]:
            since = time.monotonic()
            until, answer = self._cache.get(path, (0.0, None))
            if answer is None or since > until:
                answer = await self._make(route)
                now = time.monotonic()
                self._cache[path] = (
                    now + max(MIN_CACHE_AGE, min(CACHE_COST_FACTOR * (now - since), MAX_CACHE_AGE)),
                    answer,
                )
            return answer

    async def _make(self, route: Route) -> Answer:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT / 2):
                return await route()
        except TimeoutError:
            return say(HTTPStatus.SERVICE_UNAVAILABLE, "this process is busy")
        except Exception as error:
            self._limited.bug("a request", error)
            return say(HTTPStatus.INTERNAL_SERVER_ERROR, "a bug in gradsum: see the log")


def open_for(settings: Settings) -> HttpServer | None:
    """Create the HTTP server for the ``http`` setting, or return None if it is unset.

    Raise ConfigError if the address cannot be used.
    """
    if settings.http is None:
        return None
    host, port = parse_address(settings.http, "--http")
    return HttpServer(host, port, token=settings.http_token, insecure=settings.insecure)


def _listen(host: str, port: int, *, safe: bool) -> socket.socket:
    try:
        literal = resolve(host)
    except Unreachable as error:
        raise AddressUnavailable(f"--http {host}: {error.message}", hint=error.hint) from None
    if not safe and not is_loopback(literal):
        raise ConfigError(
            f"--http: refusing to listen on {host} without authentication",
            hint="set GRADSUM_HTTP_TOKEN, which every request then needs; or use 127.0.0.1; or add "
            "--insecure if every machine on that network is trusted",
        )
    listener = socket.socket(socket.AF_INET6 if ":" in literal else socket.AF_INET)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((literal, port))
        listener.listen(OPEN)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        raise bind_error_class(error.errno)(
            f"--http: cannot listen on {Address(host, port)}: {os.strerror(error.errno or 0)}",
            hint="the port is in use, or the address does not belong to this machine; port 0 "
            "takes any free one",
        ) from None
    return listener
