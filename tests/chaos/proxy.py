"""Proxy: a process between members that loses, repeats, delays, reorders or corrupts messages as a
whole, and cuts or silences links; per client, port and direction, changed while it runs.

No product code knows of it. A service listens on 127.0.0.1:PORT and tells 127.0.0.2 as its address
(``--advertise``; workers get the coordinator's the same way); the proxy listens on the same PORT of
127.0.0.2. Clients are told apart by the address that they connect from.

``Proxy`` starts the process and speaks to it: a JSON line in, a JSON line out. It carries 1.9 GB/s
in messages of half a MiB, and 36,000 small ones a second.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import json
import random
import socket
import struct
import subprocess
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any, Final

import uvloop

from tests.chaos.faults import GOOD, Fault, Rule, deliveries
from tests.chaos.zmtp import Splitter

ROOT: Final = Path(__file__).resolve().parents[2]
REAL: Final = "127.0.0.1"
TOLD: Final = "127.0.0.2"
HELD: Final = 4 << 20
"""Bytes that one direction holds back before its sender must wait."""


class Pipe(asyncio.BufferedProtocol):
    """One end of a connection: what is read here is written by ``other``."""

    def __init__(self, relay: Relay, client: str, port: int, way: str) -> None:
        self.place = (client, port, way)
        self.other: Pipe
        self._relay = relay
        self._transport: Any = None
        self._fault = relay.fault(*self.place)
        self._splitter = Splitter()
        self._early = b""  # came before this end was connected
        self._lost = False
        self._queue: list[tuple[float, int, bytes]] = []  # due, order, message
        self._held = 0
        self._blocked = False  # the other end takes no more
        self._free = 0.0  # when the link has carried what it was given
        self._turn = 0.0  # never decreases, so only messages made late are reordered
        self._order = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    def look(self) -> None:
        """Rules have changed."""
        self._fault = self._relay.fault(*self.place)
        if self._fault.cut:
            self.reset()
        self._throttle()

    def reset(self) -> None:
        """Break the connection; both ends are told so."""
        for pipe in (self, self.other):
            if pipe._transport is not None and not pipe._transport.is_closing():
                pipe._transport.get_extra_info("socket").setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                )
                pipe._transport.abort()

    # -- asyncio's calls ----------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._early:
            transport.write(self._early)
        self._relay.pipes.add(self)
        if self.other._lost:
            transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost = True
        self._relay.pipes.discard(self)
        if self._timer is not None:
            self._timer.cancel()
        if self.other._transport is not None:
            self.other._transport.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._splitter.room()

    def buffer_updated(self, nbytes: int) -> None:
        now, relay = time.monotonic(), self._relay
        for message in self._splitter.take(nbytes):
            if message.bodies and relay.rng.random() < self._fault.breaks:
                relay.counts["broken"] += 1
                self._deliver(message.raw[: relay.rng.randint(1, len(message.raw))], 0.0, now)
                self.reset()
                return
            found = deliveries(message, self._fault, relay.rng)
            relay.counts["messages"] += bool(message.bodies)
            relay.counts["lost"] += not found
            relay.counts["repeated"] += len(found) > 1
            for raw, late in found:
                self._deliver(raw, late, now)

    def pause_writing(self) -> None:
        self.other._blocked = True
        self.other._throttle()

    def resume_writing(self) -> None:
        self.other._blocked = False
        self.other._throttle()

    # -- delivery -----------------------------------------------------------------------------

    def _deliver(self, raw: bytes, late: float, now: float) -> None:
        if self._fault.rate:
            self._free = max(self._free, now) + len(raw) / self._fault.rate
        self._turn = max(now + self._fault.latency, self._free, self._turn)
        due = self._turn + late
        if due <= now and not self._queue:
            self._write(raw)
            return
        heapq.heappush(self._queue, (due, next(self._order), raw))
        self._held += len(raw)
        self._release()

    def _release(self) -> None:
        now = time.monotonic()
        while self._queue and self._queue[0][0] <= now:
            raw = heapq.heappop(self._queue)[2]
            self._held -= len(raw)
            self._write(raw)
        if self._timer is not None:
            self._timer.cancel()
        if self._queue:
            wait = self._queue[0][0] - now
            self._timer = asyncio.get_running_loop().call_later(wait, self._release)
        self._throttle()

    def _write(self, raw: bytes) -> None:
        if self.other._lost:
            return
        if self.other._transport is None:
            self.other._early += raw
        elif not self.other._transport.is_closing():
            self.other._transport.write(raw)

    def _throttle(self) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        if self._fault.silent or self._blocked or self._held > HELD:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()


def _itself(pipe: Pipe) -> Pipe:
    return pipe


class Relay:
    """All connections of one proxy."""

    def __init__(self, seed: int, host: str) -> None:
        self._host = host
        self.rng = random.Random(seed)
        self.pipes: set[Pipe] = set()
        self.counts: Counter[str] = Counter()
        self._rules: list[Rule] = []
        self._ports: set[int] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    def fault(self, client: str, port: int, way: str) -> Fault:
        """What holds for one direction of a connection."""
        fitting = (r.fault for r in reversed(self._rules) if r.fits(client, port, way))
        return next(fitting, GOOD)

    async def listen(self, port: int) -> None:
        """Carry connections to this port, without end."""
        if port in self._ports:  # of a process that has ended
            return
        self._ports.add(port)
        loop = asyncio.get_running_loop()
        server = socket.create_server((self._host, port), backlog=200)
        server.setblocking(False)
        while True:
            accepted, (client, _) = await loop.sock_accept(server)
            task = loop.create_task(self._carry(accepted, client, port))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _carry(self, accepted: socket.socket, client: str, port: int) -> None:
        """Connect a client. If it is killed meanwhile this may never end: others do not wait."""
        loop = asyncio.get_running_loop()
        near, far = Pipe(self, client, port, "up"), Pipe(self, client, port, "down")
        near.other, far.other = far, near
        try:
            if self.fault(*near.place).cut:
                raise ConnectionRefusedError
            await loop.create_connection(partial(_itself, far), REAL, port)
            await loop.connect_accepted_socket(partial(_itself, near), accepted)
        except OSError:
            accepted.close()
            far.reset()

    def do(self, order: dict[str, Any]) -> dict[str, int]:
        """Change the rules or break connections; what was carried so far."""
        if "rules" in order:
            self._rules = [Rule(Fault(*fault), *rest) for fault, *rest in order["rules"]]
            for pipe in list(self.pipes):
                pipe.look()
        if "reset" in order:
            broken = Rule(GOOD, *order["reset"])
            for pipe in [pipe for pipe in self.pipes if broken.fits(*pipe.place)]:
                pipe.reset()
        return dict(self.counts)


async def serve(seed: int, host: str) -> None:
    """Orders come on stdin, until it closes."""
    relay, loop = Relay(seed, host), asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    tasks = []
    while line := await reader.readline():
        order = json.loads(line)
        tasks += [loop.create_task(relay.listen(port)) for port in order.get("listen", ())]
        print(json.dumps(relay.do(order)), flush=True)


class Proxy:
    """The process, as its starter sees it."""

    def __init__(self, seed: int = 0, host: str = TOLD) -> None:
        self.host = host
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.chaos.proxy", str(seed), host],
            cwd=ROOT,
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def _order(self, **order: Any) -> dict[str, int]:
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None and stdout is not None
        stdin.write(json.dumps(order) + "\n")
        stdin.flush()
        found: dict[str, int] = json.loads(stdout.readline())
        return found

    def listen(self, *ports: int) -> None:
        """Carry connections to these ports of REAL; they are open at ``host`` soon."""
        self._order(listen=ports)

    def rules(self, *rules: Rule) -> None:
        """These hold from now on, and no others."""
        self._order(rules=rules)

    def reset(self, client: str = "", port: int = 0) -> None:
        """Break what a client has open, or what leads to a port."""
        self._order(reset=(client, port))

    def counts(self) -> dict[str, int]:
        """Messages carried, lost and repeated, and connections broken."""
        return self._order()

    def close(self) -> None:
        """End the process."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        try:
            self._process.wait(5.0)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait(10.0)
        if self._process.stdout is not None:
            self._process.stdout.close()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), sys.argv[2]))
