"""A job waits for a silent member that it needs, and still notices one that has exited (E9c)."""

import pytest

from gradsum.proto.control import Failed, Heartbeat, HeartbeatReply, MemberReport
from gradsum.proto.plans import PlanAck, PlanMessage

from .driver import CoreDriver, hello

FIRST, SECOND, SPARE = (b"w0", b"s0"), (b"w1", b"s1"), (b"s2",)
ALL = (*FIRST, *SECOND, *SPARE)
RAISED = {"lease": 1800.0, "is_lease_given": True, "asks": False}
ways = pytest.mark.parametrize("way", [{}, RAISED], ids=["asked", "raised"])


class Job(CoreDriver):
    """Two machines with a worker and a server each, and a spare server."""

    def __init__(self, asks=True, timeout=0.0, **config):
        super().__init__(workers=2, servers=3, **config)
        self.reports = dict.fromkeys(ALL, MemberReport())
        for index, peer in enumerate(self.server_peers):
            self.send(peer, hello("server", index, machine=f"m{index}"))
        for rank, peer in enumerate(self.worker_peers):
            self.send(peer, hello("worker", rank, machine=f"m{rank}"))
            self.reports[peer] = MemberReport(extends_lease=asks, timeout=timeout)
        self.acknowledge()
        self.wait(20, beat=ALL)

    def beat(self, peer, step=0, epoch=1):
        self.send(peer, Heartbeat(self.tokens[peer], 0, 1, 0, b"", 0.0, {}, self.reports[peer]))

    def cut_link(self, seconds, servers, **more):
        """Each worker in ``servers`` does not hear the server with that number."""
        for silence in range(1, seconds + 1):
            for peer, number in servers.items():
                report = self.reports[peer]
                self.reports[peer] = report._replace(silent={number: float(silence)}, **more)
            self.wait(1, beat=ALL)

    @property
    def lost(self):
        return [text for text in self.logs("warning") if " ended: " in text]

    @property
    def failure(self):
        return next((each.message for each in self.got(b"w0", Failed)), "")


@ways
@pytest.mark.parametrize("heard", [FIRST + SPARE, FIRST, (), (b"w0", b"s0", b"s1", b"s2")])
def test_an_outage_or_a_stopped_worker_is_waited_for(way, heard):
    job = Job(**way)
    assert job.last(b"s2", HeartbeatReply).patience == 1800
    job.wait(600, beat=heard)
    job.wait(5, beat=FIRST + SECOND)  # the spare reconnects later
    job.wait(30, beat=ALL)
    assert not job.lost and not job.failure
    assert any("The job waits for it, up to 1800 s" in text for text in job.logs("warning"))


@pytest.mark.parametrize(
    ("options", "limit"),
    [
        ({"stall_timeout": 100.0}, 100),
        ({"stall_timeout": 100.0, "timeout": 200.0}, 200),
        ({"lease": 60.0, "is_lease_given": True}, 60),
        ({"is_lease_given": True}, 10),
        ({"asks": False}, 10),
    ],
)
def test_the_wait_has_a_limit(options, limit):
    job = Job(**options)
    job.wait(limit - 1, beat=FIRST + SPARE)
    assert not job.lost
    job.wait(2, beat=FIRST + SPARE)
    assert "worker rank 1" in job.failure and f"lease {limit} s" in job.failure


def test_an_elastic_job_does_not_wait():
    job = Job(min_workers=1)
    job.wait(11, beat=FIRST + SPARE)
    assert "worker rank 1" in job.lost[0] and not job.failure


@ways
def test_a_lost_spare_is_dropped_as_soon_as_usual(way):
    job = Job(**way)
    job.wait(11, beat=FIRST + SECOND)
    (text,) = job.lost
    assert text.startswith("server 2") and "lease 10 s" in text


@pytest.mark.parametrize(("way", "lost"), [({}, ["server 1"]), (RAISED, [])])
def test_a_stopped_server_beside_workers_has_the_lease_of_the_settings(way, lost):
    job = Job(**way)
    job.wait(15, beat=(*FIRST, *SPARE, b"w1"))
    assert [text[:8] for text in job.lost] == lost


@ways
def test_a_plan_that_a_silent_machine_cannot_acknowledge_evicts_nobody(way):
    job = Job(**way)
    job.wait(5, beat=FIRST + SPARE)
    job.close(b"s2")
    job.wait(15, beat=FIRST)
    job.send(b"s0", PlanAck(job.last(b"s0", PlanMessage).epoch))
    job.wait(600, beat=FIRST)
    assert [text[:8] for text in job.lost] == ["server 2"] and not job.failure


@ways
@pytest.mark.parametrize("stopped", [0, 60])
def test_a_worker_that_is_killed_is_named_within_a_second(way, stopped):
    job, others = Job(**way), ALL[:2] + ALL[3:]
    job.wait(stopped, beat=others)
    job.close(b"w1")
    job.wait(1, beat=others)
    assert "worker rank 1 (host:pid 101) ended: its connection closed" in job.failure


@ways
@pytest.mark.parametrize("returns", [True, False])
def test_a_connection_that_closes_when_the_network_is_back(way, returns):
    job = Job(**way)
    job.wait(60, beat=FIRST + SPARE)
    job.wait(1, beat=(*FIRST, *SPARE, b"s1"))
    job.close(b"w1")
    job.wait(5, beat=(*FIRST, *SPARE, b"s1"))
    job.tokens[b"again"], job.reports[b"again"] = job.tokens[b"w1"], job.reports[b"w1"]
    job.wait(6, beat=(*FIRST, *SPARE, b"s1", *[b"again"] * returns))
    assert ("worker rank 1" in job.failure, len(job.lost)) == (not returns, int(not returns))


def test_a_data_link_that_has_worked_is_waited_for():
    job = Job(stall_timeout=100.0)
    job.cut_link(99, {b"w0": 1, b"w1": 0})
    assert not job.lost and not job.failure
    assert "cannot be reached from worker 0: check the network" in job.logs("warning")[-1]
    job.cut_link(101, {b"w0": 1, b"w1": 0})
    assert "cannot be reached from worker" in job.failure


def test_a_server_that_was_never_reached_is_an_error_at_once():
    job = Job()
    job.cut_link(11, {b"w0": 1}, unreached=(1,))
    assert "server 1 at tcp://127.0.0.1:5201 cannot be reached from worker 0" in job.failure


def test_a_spare_that_workers_cannot_reach_is_dropped():
    job = Job()
    job.cut_link(11, {b"w0": 2, b"w1": 2})
    assert [text[:8] for text in job.lost] == ["server 2"] and not job.failure
