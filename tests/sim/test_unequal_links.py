"""F8: real probes, sessions and the real coordinator on links of unequal rates, with faults.

Every rank checks every sum, while links change, a spare joins and dies, and shares move.
"""

import math
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.control import Probe
from gradsum.proto.data import Frame, Header
from gradsum.proto.handshake import Terms
from gradsum.scheduler.coordinator.changes import share_controller
from gradsum.scheduler.links.probe_meter import LARGEST_FRAME, PROBE_TIMEOUT, ProbeMeter
from gradsum.server.network.echo import Echo
from gradsum.worker.network import server_connections
from gradsum.worker.network.prober import Prober
from tests.scheduler.driver import hello, spec
from tests.sim import elastic, service, sockets
from tests.sim.network import Faults, Wire

FAST, SLOW = 5e6, 1e6
ELEMENTS = 48 << 10
HOMES = "abc"
HOSTS = "abcx"
NUMBERS = np.random.default_rng(0).integers(1 << 16, size=ELEMENTS).astype(np.float32)


class Dialer(sockets.Dialer):
    """Lays each data connection over the links of its two machines."""

    def dial_data(self, address, ticket):
        dealer, network = super().dial_data(address, ticket), self._port.network
        own, other = self._port.machine, network.hosts[address].machine
        if own != other:
            dealer._up.wires = network.wires[own, "out"], network.wires[other, "in"]
            dealer._down.wires = network.wires[other, "out"], network.wires[own, "in"]
        return dealer


class IOPort(service.IOPort):
    def __init__(self, settings, job, protocol, *others, **common):
        super().__init__(settings, job, protocol, *others, **common)
        self.machine = HOMES[settings.rank]
        protocol.hello = protocol.hello._replace(host=self.machine, machine=self.machine)
        self._prober = Prober(settings, Dialer(self), lambda it: protocol.outbox.append(it), float)
        self._handler._start_probe = self._prober.start

    def poll(self, socket):
        super().poll(socket)
        self.post(lambda now: self._prober.turn({socket}, now))

    def flush(self):
        self._prober.turn((), self.clock.now)
        return min(super().flush(), max(self._prober.due, self.clock.now + 0.001))


class Server(service.Server):
    def __init__(self, index, coordinator, **common):
        machine, address = HOSTS[index], f"tcp://192.0.2.{index + 1}:5000"
        greeting = hello("server", index, data=address, control=address, host=machine)
        with patch.object(service, "hello", lambda *_, **__: greeting):
            super().__init__(index, coordinator, **common)
        self.machine = machine
        self.workers._echo = Echo(self.engine.counters, float)

    def _receive(self, message):
        if type(message) is Probe:
            self.workers.expect_probe(message.token, self.clock.now)
        if not self.killed:
            super()._receive(message)

    def kill(self):
        super().kill()
        self._link.close()


class Sink:
    average = needs_completion = False

    def __init__(self):
        self.values = np.zeros(ELEMENTS, np.float32)

    def write(self, offset, payload, members, exponent):
        found = np.frombuffer(payload, np.float32)
        self.values[offset // 4 : offset // 4 + len(found)] = found

    def mark_complete(self):
        pass


def sum_and_check(worker, key, version):
    source, sink = NUMBERS * (1 << worker.rank) + version, Sink()
    handle = worker.session.submit(key, version, memoryview(source).cast("B"), sink)
    worker._thread.wait(handle.done, math.inf)
    handle.wait()
    assert np.array_equal(sink.values, 7 * NUMBERS + 3 * version), f"a wrong sum at {version}"
    worker.step = version


@contextmanager
def run_unequal(seed, **config):
    job = elastic.ElasticJob(seed, len(HOMES), len(HOMES), 0.0, 1)
    job.pace, job.config = 0.3, replace(job.config, servers=len(HOMES), slice_bytes=16 << 10)
    job.config = replace(job.config, **config)
    job.coordinator = service.CoordinatorPort(job.config, job.clock)
    job.network.wires = defaultdict(lambda: Wire(FAST))
    for name in ("pushes", "sums"):
        job.network.rates[name] = Faults(breaks=0.001, mangles=0.0005, full=0.0005, delay=0.0005)
    job.common = {"clock": job.clock, "network": job.network, "rng": job.rng}
    with (
        service.simulate_sessions(job.coordinator, **job.common),
        patch.multiple(service, IOPort=IOPort, Dialer=Dialer),
        patch.object(server_connections.busy_time, "read_thread_busy_time", float),
        patch.object(share_controller, "CHECK_INTERVAL", 8.0),
        patch.object(elastic, "GRADIENT", spec("gradient", ELEMENTS)),
        patch.object(elastic.Worker, "_sum", sum_and_check),
    ):
        try:
            yield job
        except Exception as error:
            error.add_note("\n".join([f"seed {seed}", *job.coordinator.log[-60:]]))
            raise
        finally:
            for worker in job.workers:
                worker.kill()


def set_rate(job, machine, rate):
    for direction in ("in", "out"):
        job.network.wires[machine, direction].rate = rate


def read_shares(job):
    plan = job.coordinator.core.job.plans.current
    return {info.machine: info.weight for info in plan.servers if info.incarnation}


def follow_links(seed):
    with run_unequal(seed) as job:
        set_rate(job, "c", SLOW)
        set_rate(job, "x", SLOW / 2)
        for index in range(len(HOMES)):
            Server(index, job.coordinator, **job.common)
        job.start(*range(len(HOMES)))
        job.train()
        assert read_shares(job) == pytest.approx({"a": 0.5, "b": 0.5, "c": 0.0})
        spare = Server(3, job.coordinator, **job.common)
        job.until(lambda: "x" in read_shares(job))
        assert read_shares(job)["x"] == 0
        set_rate(job, "c", FAST)
        set_rate(job, "x", FAST)
        job.until(lambda: read_shares(job)["x"] == pytest.approx(0.4))
        assert read_shares(job) == pytest.approx({"a": 0.2, "b": 0.2, "c": 0.2, "x": 0.4})
        job.sleep(5.0)
        set_rate(job, "x", SLOW)
        job.until(lambda: read_shares(job)["x"] < 0.1)
        job.sleep(job.rng.random())
        spare.kill()
        job.until(lambda: "x" not in read_shares(job))
        job.finish()
        assert job.network.faults >= 3


def test_sums_stay_exact_while_shares_follow_the_links():
    follow_links(1)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 8))
def test_sums_stay_exact_while_shares_follow_the_links_in_many_jobs(seed):
    follow_links(seed)


@pytest.mark.parametrize(
    ("owner", "is_late"), [("script", False), ("script", True), ("coordinator", True), ("", True)]
)
def test_a_spare_on_slow_links_is_probed_within_a_short_timeout(owner, is_late):
    timeout = 0.9
    config = {"stall_timeout": timeout, "stall_warning": 0.5} if owner == "coordinator" else {}
    spy = patch.object(
        ProbeMeter, "compute_rate", autospec=True, side_effect=ProbeMeter.compute_rate
    )
    with run_unequal(1, servers=3 if is_late else 4, **config) as job, spy as finished:
        job.network.rates.update(dict.fromkeys(job.network.rates, Faults(delay=0.0001)))
        for machine in HOSTS:
            set_rate(job, machine, 3.5e6)
        for index in range(job.config.servers):
            Server(index, job.coordinator, **job.common)
        job.start(*range(len(HOMES)))
        if owner == "script":
            for worker in job.workers:
                worker.session.declare_timeout(timeout)
        job.train()
        if is_late:
            finished.reset_mock()
            Server(3, job.coordinator, **job.common)
            job.until(lambda: "x" in read_shares(job))
        longest = max(meter.end - meter.start for (meter,), _ in finished.call_args_list)
        assert (longest < share_controller.PAUSE_PART * timeout) == bool(owner), longest
        job.sleep(5.0)
        assert read_shares(job) == pytest.approx({"a": 0.2, "b": 0.2, "c": 0.2, "x": 0.4})
        job.finish()


def test_a_probe_before_the_first_plan_measures_its_link_with_four_connections():
    counts = set()
    close = Prober._close

    def count(prober):
        if prober._probe is not None:
            counts.add(prober._probe.connection.count)
        close(prober)

    with run_unequal(1) as job, patch.object(Prober, "_close", count):
        job.network.rates.update(dict.fromkeys(job.network.rates, Faults(delay=0.0001)))
        for index in range(len(HOMES)):
            Server(index, job.coordinator, **job.common)
        job.start(*range(len(HOMES)))
        job.train()
        rates = [each["rate"] for each in job.coordinator.core.status()["shares"]["machines"]]
        job.finish()
    assert counts == {4}
    assert rates == pytest.approx([FAST] * len(HOMES), rel=0.1)


def test_a_probe_needs_its_token_and_keeps_its_limits():
    with run_unequal(0) as job:
        workers = Server(0, job.coordinator, **job.common).workers
    attach = peer.Attach("", peer.PROBER, 0, b"", 0, 1, 1, Terms(), "", b"")
    assert not workers._admits(attach, 0.0)
    workers.expect_probe(b"secret", 0.0)
    assert not workers._admits(attach, 0.0)
    attach = attach._replace(token=b"secret")
    assert workers._admits(attach, 1.0) and not workers._admits(attach, PROBE_TIMEOUT)
    assert not workers._admits(attach._replace(rank=0), 1.0)
    assert not workers._admits(attach._replace(home="here"), 1.0)
    for length, now in (LARGEST_FRAME + 1, 1.0), (1, PROBE_TIMEOUT):
        header = Header(data.PUSH, 0, 0, 0, 0, 0, 0, 0, length, 0, 0, b"")
        with pytest.raises(ProtocolError, match="a probe may send"):
            workers._echo.answer(Frame(peer.PROBER, header, memoryview(bytes(length))), now)
