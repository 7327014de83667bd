"""Spare machines get their share and never end a job, and a slow layout is reported once."""

import pytest

from gradsum.proto.control import (
    Heartbeat,
    Leave,
    MemberReport,
    Probe,
    Probed,
    Refusal,
    Waiting,
    Welcome,
)
from gradsum.proto.plans import AtFence, Fence, FenceAck, PlanAck, PlanMessage
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.events import Send
from gradsum.server.protocol.coordinator_protocol import ServerProtocol

from .driver import CoreDriver, hello, spec


class Job(CoreDriver):
    """Worker i runs on machine i. ``hosts`` are the machines of the servers."""

    def __init__(self, workers=4, hosts=range(4), **config):
        super().__init__(workers, len(hosts), **config)
        for host in hosts:
            self.add(host)
        for rank, peer in enumerate(self.worker_peers):
            self.send(peer, hello("worker", rank, machine=f"m{rank}"))
        self.acknowledge()
        self.register(b"w0", 1, spec("a", 4))

    def step(self, event):
        """Also answer the probes, as workers on equal links do."""
        actions = super().step(event)
        for action in actions:
            match action:
                case Send(peer, Probe(token)) if peer in self.worker_peers:
                    self.send(peer, Probed(token, 50e6))
        return actions

    def add(self, host, network="10.0.0"):
        address = f"tcp://{network}.{host + 1}:5000"
        self.send(b"s%d" % host, hello("server", host, machine=f"m{host}", data=address))

    def acknowledge(self):
        for server in list(self.core.members.servers.values()):
            for plan in self.got(server.peer, PlanMessage)[-1:]:
                self.send(server.peer, PlanAck(plan.epoch))

    def run(self, seconds):
        self.wait(seconds, tuple(m.peer for m in self.core.members.everyone() if m.closed is None))

    def settle(self):
        """Pass up to two fences, and return the shares."""
        self.acknowledge()
        for _ in range(2):
            if self.core.job.plans.fences.pending:
                self.come_to_fence(*self.worker_peers)
                self.acknowledge()
        assert not self.core.job.plans.fences.pending
        return [round(s.weight, 3) for s in self.core.job.plans.current.servers if s.incarnation]

    def report_silence(self, peer, silent):
        self.send(
            peer, Heartbeat(self.tokens[peer], 3, 1, 0, b"", 0.0, {}, MemberReport(silent=silent))
        )
        self.wait(0.3)

    def list_layout_warnings(self):
        return [text for text in self.logs("warning") if "slower than a ring" in text]


def test_four_spares_take_all_bytes_and_give_them_back():
    job = Job()
    for host in range(4, 8):
        job.add(host)
    assert job.settle() == [0] * 4 + [0.25] * 4
    for lost, shares in ((b"s4", b"s5"), [0.1] * 4 + [0.3] * 2), ((b"s6", b"s7"), [0.25] * 4):
        for peer in lost:
            job.close(peer)
        job.run(2)
        assert job.settle() == shares
    assert not job.list_layout_warnings()


def test_a_spare_gets_its_share_after_a_missed_fence():
    job = Job()
    job.add(4)
    fence = job.last(b"w0", Fence)
    job.send(b"w0", FenceAck(fence.number, True, 0), AtFence(fence.number, {0: 5}))
    job.run(2 * job.config.fence_limit + 2)
    assert any("abandoned" in text for text in job.logs("warning"))
    assert job.settle() == [0.167] * 4 + [0.333]


@pytest.mark.parametrize(
    ("network", "seconds", "remedy"),
    [("127.0.0", 3.0, "with --bind"), ("10.9.9", 11.0, "firewall")],
)
def test_a_spare_that_one_worker_cannot_reach_is_told_and_kept_out(network, seconds, remedy):
    job = Job()
    job.add(4, network)
    job.settle()
    job.report_silence(b"w1", {4: seconds})
    assert remedy in job.last(b"s4", Waiting).text
    job.add(4, network)
    assert job.settle() == [0.25] * 4
    job.run(61)
    job.add(4, network)
    assert job.settle() == [0.167] * 4 + [0.333]


def test_a_spare_is_not_blamed_for_a_worker_that_reaches_nobody():
    job = Job(min_workers=1)
    job.add(4)
    job.settle()
    job.report_silence(b"w1", dict.fromkeys((0, 2, 3, 4), 11.0))
    assert (len(job.core.members.servers), job.core.members.active) == (5, {0, 2, 3})


def test_the_loss_of_an_unused_spare_does_not_fail_an_ending_job():
    job = Job()
    job.send(b"w1", Leave("shutdown"))
    job.add(4)
    job.close(b"s4")
    job.run(2)
    assert job.core.phase is JobPhase.RUNNING


def test_a_spare_outlives_a_coordinator_that_ends_before_welcoming_it():
    job = Job()
    server = ServerProtocol(hello("server"), "c:1", 5.0, False, 0.0)
    server.receive(job.last(b"s0", Welcome), 0, 0, 0.0)
    for _ in range(2):
        server.receive(Refusal("unknown", "", "another"), 0, 0, 5.0)
    for now in range(5, 60):
        server.outbox.clear()
        server.tick(now, 0, 0, b"", {})
    assert server.outbox == [hello("server")]


@pytest.mark.parametrize("seconds", [1, 20])
@pytest.mark.parametrize(
    ("workers", "hosts", "speed"),
    [
        (4, [4, 5], "0.75"),
        (4, [0], "0.50"),
        (2, [2], "0.50"),
        (4, [4, 5, 6], ""),
        (3, [0, 1, 2], ""),
        (1, [1], ""),
    ],
)
def test_a_slow_layout_is_reported_once(workers, hosts, speed, seconds):
    job = Job(workers, hosts)
    job.run(seconds)
    assert len(job.list_layout_warnings()) == bool(speed and seconds > 5)
    for peer in job.worker_peers:
        job.send(peer, Leave("shutdown"))
        job.run(6)
    found = job.list_layout_warnings()
    assert len(found) == bool(speed)
    assert all(f"reaches {speed} " in text and "launch --serve" in text for text in found)


def test_servers_that_are_still_starting_are_no_slow_layout():
    job = Job(hosts=[0])
    for host in (1, 2, 3):
        job.run(3)
        job.add(host)
    job.run(10)
    assert not job.list_layout_warnings()
