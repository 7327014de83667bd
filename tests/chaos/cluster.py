"""A service behind the proxy and the jobs that run on it, one after the other.

Every process can be made to fail at a named point, and connects from an address of its own, so that
the proxy knows it. The cluster knows whom it has lost on purpose; everybody else must end well.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from gradsum.deploy.service.queries import ask
from gradsum.errors import GradsumError, Unreachable
from gradsum.proto.address import parse_address
from gradsum.proto.plans import Replan
from gradsum.proto.transport.client import request
from gradsum.proto.transport.keys import Keys, generate
from tests.chaos.faults import Rule
from tests.chaos.proxy import REAL, ROOT, TOLD, Proxy
from tests.chaos.verdict import Life, Line, judge
from tests.support import forks
from tests.support.daemons import START, Daemons
from tests.support.held_port import held_port
from tests.support.polling import until
from tests.support.processes import Process

LEASE: Final = 4.0
_LISTENS: Final = re.compile(r"listening on \S+:([0-9]+);")
SETTINGS: Final = {
    "GRADSUM_HEARTBEAT": "0.3",
    "GRADSUM_SUSPECT": "1.5",
    "GRADSUM_LEASE": str(LEASE),
    "GRADSUM_STALL_WARNING": "2",
    "GRADSUM_SLICE_BYTES": "65536",
    "GRADSUM_CHECKSUM": "1",
    **forks.WITHOUT_TORCH,
    "PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "src"))),
}
GO_ON: Final = 12.0
"""Seconds after the end of a fault in which every rank that is left must finish steps."""


class Member:
    """A process of the service or of a job."""

    def __init__(
        self, role: str, number: int, host: str, orders: Path, process: Process, machine: str = ""
    ) -> None:
        self.role = role
        self.machine = machine
        self.number = number
        self.shard = 0  # of a relay
        self.host = host
        self.process = process
        self.ports: tuple[int, ...] = ()  # where it listens; a server's data come to the first
        self._orders = orders

    def __str__(self) -> str:
        return f"{self.role} {self.number}"

    def signal(self, number: signal.Signals) -> None:
        """Send one."""
        os.kill(self.process.pid, number)

    def order(self, order: str, reached: Path) -> None:
        """Fail at a point soon; ``reached`` is a link to the pid of the process that has."""
        self._orders.write_text(f"{order}\n{reached}")
        self.signal(signal.SIGRTMIN)

    @property
    def armed(self) -> bool:
        """Whether the process has taken its last order, or has ended."""
        return not self._orders.exists() or not self.process.running


class Cluster:
    """``lost`` are processes that need not end well: somebody made them fail."""

    def __init__(
        self,
        folder: Path,
        seed: int,
        workers: int,
        servers: int,
        least: int,
        pace: float = 1.0,
        machines: int = 0,
        keys: bool = False,
        cipher: str = "auto",
        proxy_host: str = TOLD,
        connections: int = 1,
        shards: int = 1,
    ) -> None:
        """pace: how long faults last that have no length of their own, as a part of the usual.
        machines: those of the workers, each with a relay; 0: all are together, and have none.
        keys: authenticate and encrypt. proxy_host: differs between concurrent clusters.
        connections: data connections to each server. shards: processes of each relay."""
        self.folder = folder
        self.pace = pace
        self.size = workers
        self.least = least
        self.lost: set[Member] = set()
        self.workers: list[Member] = []
        self.servers: list[Member] = []
        self.relays: dict[tuple[str, int], Member] = {}  # by machine and shard
        self._shards = shards
        self.machines = [f"machine {number}" for number in range(machines)]
        self.proxy = Proxy(seed, proxy_host)
        self._wanted = servers
        (folder / "flight").mkdir()
        settings = SETTINGS | {"GRADSUM_FLIGHT": str(folder / "flight")}
        settings["GRADSUM_CONNECTIONS"] = str(connections)
        self.keys: Keys | None = None
        if keys:
            generate(folder / "keys")
            self.keys = Keys(folder / "keys", "admin")
            settings |= {"GRADSUM_KEYS": str(folder / "keys"), "GRADSUM_CIPHER": cipher}
        self._daemons = Daemons(folder, **settings)
        self._started = 0
        self._jobs = 0
        self._weather: tuple[Rule, ...] = ()
        self._asked = 0
        self.orders = 0
        self._held = ExitStack()  # nobody else gets the port while the coordinator is away
        self.coordinator = self.coordinate(self._held.enter_context(held_port()))
        self.proxy.listen(*self.coordinator.ports)
        self._address = f"{proxy_host}:{self.coordinator.ports[0]}"

    def coordinate(self, port: int) -> Member:
        """A coordinator with the journal of the one before it, if there was one."""
        address = self.folder / "address"
        address.unlink(missing_ok=True)
        coordinator = self._start(
            "coordinator",
            self._started,
            "gradsum",
            "coordinator",
            "--bind",
            f"{REAL}:{port}",
            "--workers",
            str(self.size),
            "--min-workers",
            str(self.least),
            "--servers",
            str(self._wanted),
            "--port-file",
            str(address),
            "--journal",
            str(self.folder / "journal"),
        )
        until(address.exists, START, "the coordinator listens")
        coordinator.ports = (int(address.read_text().rpartition(":")[2]),)
        return coordinator

    def _start(self, role: str, number: int, *words: str, machine: str = "", **env: str) -> Member:
        self._started += 1
        env["GRADSUM_PAYLOAD_THREADS"] = "032"[self._started % 3]  # each job has both kinds
        host, orders = f"127.0.1.{self._started % 250 + 1}", self.folder / f"{self._started}.orders"
        command = [
            sys.executable,
            "-m",
            "tests.chaos.failing",
            "--from",
            host,
            "--orders",
            str(orders),
            "--machine",
            machine,
            "--",
            *words,
        ]
        process = self._daemons.spawn(command, name=f"{role}-{self._started}", **env)
        return Member(role, number, host, orders, process, machine)

    def add_server(self) -> Member:
        """One more, which a running job takes in at its next fence."""
        server = self._start(
            "server",
            self._started,
            "gradsum",
            "server",
            "--shards=1",
            "--coordinator",
            self._address,
            "--advertise",
            self.proxy.host,
        )
        self.servers.append(server)
        self._connect(server)
        return server

    def add_relay(self, machine: str, shard: int) -> Member:
        """The first of a machine, or the successor of one that is lost."""
        relay = self._start(
            "relay",
            self._started,
            "gradsum",
            "server",
            "--relay",
            f"--shards={self._shards}",
            f"--shard={shard}",
            "--coordinator",
            self._address,
            "--advertise",
            self.proxy.host,
            machine=machine,
        )
        relay.shard = shard
        self.relays[machine, shard] = relay
        self._connect(relay)
        return relay

    def _connect(self, server: Member) -> None:
        """Have the proxy carry what is for a server."""
        until(lambda: _LISTENS.search(server.process.err), START, f"{server} listens")
        ports = {port for _, port in server.process.ports}
        data = int(_LISTENS.search(server.process.err)[1])
        server.ports = (data, *(ports - {data}))
        self.proxy.listen(*server.ports)

    # -- a job --------------------------------------------------------------------------------

    @property
    def job(self) -> Path:
        """The folder of the job that runs."""
        return self.folder / f"job {self._jobs}"

    def links(self, *rules: Rule) -> None:
        """These faults hold from now on, beside the job's weather."""
        self.proxy.rules(*self._weather, *rules)

    def begin(self, transport: str, weather: tuple[Rule, ...]) -> None:
        """Replace the servers that have ended, and start a job. One that was silent is back.

        weather: what links do as long as the job runs.
        """
        self._weather = weather
        self.links()
        self.servers = [server for server in self.servers if server.process.running]
        self.lost.difference_update(self.servers)
        while len(self.servers) < self._wanted:
            self.add_server()
        for machine in self.machines:
            self._require_relay(machine)
        self._jobs += 1
        self.job.mkdir()
        self._transport = transport
        size = str(self.size)
        self.workers = []
        for rank in range(self.size):
            self.workers.append(self._add_worker(rank, RANK=str(rank), WORLD_SIZE=size))
        self.require_progress(START)

    def _require_relay(self, machine: str) -> None:
        for shard in range(self._shards):
            relay = self.relays.get((machine, shard))
            if relay is None or not relay.process.running:
                self.add_relay(machine, shard)
            elif relay in self.lost:  # it was silent, and is back
                self.lost.remove(relay)

    def _add_worker(self, rank: int, **place: str) -> Member:
        script, machine = str(Path(__file__).with_name("worker.py")), ""
        if self.machines:
            there = Counter(worker.machine for worker in self.alive(self.workers))
            machine = min(self.machines, key=lambda name: there[name])
            self._require_relay(machine)
            place["GRADSUM_LOCAL"] = "relay"
        return self._start(
            "worker",
            rank,
            script,
            str(self.job),
            GRADSUM_TRANSPORT=self._transport,
            GRADSUM_COORDINATOR=self._address,
            machine=machine,
            **place,
        )

    def join(self) -> Member:
        """One more worker comes to the job, to any free place."""
        worker = self._add_worker(-1)
        until(lambda: self._words(worker), START, "the worker has come")
        worker.number = int(self._words(worker)[0][0])
        self.workers.append(worker)
        return worker

    def replan(self, slice_bytes: int) -> None:
        """Ask for a fence, at which slices change. The coordinator may die of it unanswered."""
        self._asked += 1
        question = Replan(self._asked, slice_bytes, 0)
        with suppress(Unreachable):
            request(parse_address(f"{REAL}:{self.coordinator.ports[0]}"), question, 2.0, self.keys)

    def alive(self, members: list[Member]) -> list[Member]:
        """Those whom nobody has made fail."""
        return [member for member in members if member not in self.lost]

    @property
    def spare_machines(self) -> list[str]:
        """Those without whose workers the job can go on."""
        there = Counter(worker.machine for worker in self.alive(self.workers))
        left = sum(there.values())
        return [name for name in self.machines if 0 < there[name] <= left - self.least]

    def _words(self, worker: Member) -> list[list[str]]:
        """The lines that a worker has written: where it began, then its steps."""
        file = self.job / f"{worker.process.pid}.steps"
        text = file.read_text() if file.exists() else ""
        return [line.split() for line in text.splitlines(keepends=True) if line.endswith("\n")]

    def require_progress(self, limit: float = GO_ON) -> float:
        """Every rank that is left finishes three steps; the seconds that it took."""
        begun = time.monotonic()
        alive = self.alive(self.workers)
        wanted = {member: len(self._words(member)) + 3 for member in alive}
        while late := [m for m in alive if len(self._words(m)) < wanted[m]]:
            self.require_health()
            if time.monotonic() - begun > limit:
                raise RuntimeError(f"no progress in {limit:g} s: {', '.join(map(str, late))}")
            time.sleep(0.02)
        return time.monotonic() - begun

    def require_health(self) -> None:
        """Nobody has ended whom nobody has made fail."""
        everybody = [self.coordinator, *self.servers, *self.relays.values(), *self.workers]
        for member in self.alive(everybody):
            if not member.process.running:
                raise RuntimeError(f"{member} has ended with {member.process.returncode}")

    def end(self) -> int:
        """Let the job end and judge all that it has summed; the number of steps."""
        (self.job / "end").touch()
        for worker in self.workers:
            code = worker.process.wait(30.0)
            if code and worker not in self.lost:
                raise RuntimeError(f"{worker} has ended with {code}")
        steps = judge([life for worker in self.workers for life in self._life(worker)])
        shutil.rmtree(self.job)
        return steps

    def _life(self, worker: Member) -> Iterator[Life]:
        """None of a worker that was lost before its first step."""
        for place, *steps in [self._words(worker)] if self._words(worker) else ():
            rank, first = map(int, place)
            yield Life(rank, first, [Line(*map(int, s)) for s in steps], worker in self.lost)

    # -- the end ------------------------------------------------------------------------------

    def close(self) -> None:
        """End the daemons; RuntimeError if one of them ends badly or has logged a traceback."""
        try:
            for member in self.alive([*self.servers, *self.relays.values(), self.coordinator]):
                member.process.terminate()
                code = member.process.wait(15.0)
                if code or "Traceback" in member.process.err:
                    raise RuntimeError(f"{member} has ended with {code}: {member.process.err}")
        finally:
            self.kill()

    def record(self) -> None:
        """Keep the status, and have everybody write a flight record, for whoever looks into what
        went wrong."""
        with suppress(GradsumError):
            status = ask(f"{REAL}:{self.coordinator.ports[0]}", 5.0, self.keys)
            (self.folder / "status.json").write_text(json.dumps(status, indent=1))
        members = [*self.workers, *self.servers, *self.relays.values(), self.coordinator]
        running = [member for member in members if member.process.running]
        for member in running:
            member.signal(signal.SIGUSR1)
        time.sleep(1.0 if running else 0.0)

    def kill(self) -> None:
        """End everything, whatever its state."""
        relays = self.relays.values()
        for member in (*self.workers, *self.servers, *relays, self.coordinator, *self.lost):
            if member.process.running:
                member.signal(signal.SIGKILL)
                member.process.wait(10.0)
        self._daemons.close()
        self.proxy.close()
        self._held.close()
