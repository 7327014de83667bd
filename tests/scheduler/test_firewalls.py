"""What tells a closed machine from a partition (E9d), and that an evicted worker learns of it."""

import pytest

from gradsum.proto.control import (
    Failed,
    Heartbeat,
    JobEnd,
    Leave,
    Left,
    MemberReport,
    Probe,
    Probed,
    Welcome,
)
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.scheduler.coordinator.jobs.hosted_job import HostedJob

from .driver import CoreDriver, hello


class Job(CoreDriver):
    """Worker i and server i run on host{i}. A job of a fixed size waits through outages."""

    def __init__(self, machines=2, **config):
        super().__init__(machines, machines, **config)
        self.silent, self.is_new = {}, False
        for index, peer in enumerate(self.worker_peers):
            self.greet(index)
            self.send(peer, hello("worker", index, host=f"host{index}"))
        self.run(20)

    def greet(self, index, peer=None):
        own = {"host": f"host{index}", "launcher": f"agent{index}"}
        self.send(peer or b"s%d" % index, hello("server", data=f"tcp://10.0.0.{index}:1", **own))

    def beat(self, peer, step=0, epoch=0):
        silent = {number: self.now - since for number, since in self.silent.get(peer, {}).items()}
        unreached = tuple(silent) if self.is_new else ()
        report = MemberReport(silent=silent, unreached=unreached, extends_lease=True)
        self.send(peer, Heartbeat(self.tokens[peer], 0, 0, 0, b"", 0.0, {}, report))
        for plan in self.got(peer, PlanMessage)[-1:] if peer.startswith(b"s") else ():
            self.send(peer, PlanAck(plan.epoch))

    def miss(self, rank, *servers, is_new=False):
        self.silent[b"w%d" % rank], self.is_new = dict.fromkeys(servers, self.now), is_new

    def run(self, seconds):
        for _ in range(4 * seconds):
            self.wait(0.25, tuple(member.peer for member in self.core.members.everyone()))

    @property
    def servers(self):
        return sorted(server.hello.host for server in self.core.members.servers.values())


@pytest.mark.parametrize(("is_new", "seconds"), [(True, 4), (False, 10)])
def test_closed_machines_are_left_out_with_one_warning_each(is_new, seconds):
    job = Job(3)
    for rank in range(3):
        job.miss(rank, *{1, 2} - {rank}, is_new=is_new)
    job.run(seconds - 1)
    assert len(job.servers) == 3
    job.run(2)
    assert job.servers == ["host0"]
    job.run(20)
    first, second = job.logs("warning")
    assert (
        "host1 sums nothing, since host0, host2 cannot connect to it at tcp://10.0.0.1:1" in first
    )
    assert second.startswith("host2 sums nothing") and "--port-range" in second
    assert "agent1" in HostedJob("job", job.core, job.core.step).agents  # else it offers another


@pytest.mark.parametrize("probe_links", [True, False])
def test_a_restarted_server_is_probed_and_the_next_job_has_all_servers(probe_links):
    job = Job(probe_links=probe_links)
    job.miss(0, 1, is_new=True)
    job.run(5)
    job.close(b"s1")
    job.greet(1, b"s1 again")
    job.send(b"w0", Probed(job.last(b"s1 again", Probe).token, 0.0))
    job.greet(1, b"s1 again")
    assert not job.got(b"s1 again", Welcome)
    for peer in job.worker_peers:
        job.send(peer, Leave("shutdown"))
    assert job.got(b"s1 again", JobEnd) == [JobEnd("job", False)]
    job.greet(1, b"s1 again")
    assert job.servers == ["host0", "host1"]


def test_a_partition_whose_directions_heal_in_turn_costs_no_server():
    job = Job()
    job.miss(0, 1)
    job.miss(1, 0)
    job.run(30)
    job.miss(1)
    job.run(4)
    job.miss(0)
    job.run(10)
    assert len(job.servers) == 2 and not job.got(b"w0", Failed)


def test_a_start_without_an_open_server_names_both_machines():
    job = Job()
    job.miss(0, 1, is_new=True)
    job.miss(1, 0, is_new=True)
    job.run(11)
    error = job.last(b"w0", Failed)
    assert error.message == "server 0 at tcp://10.0.0.0:1 cannot be reached from worker 1 on host1"
    assert error.hint.startswith("that server runs on host0: open its --port-range")


def test_an_elastic_start_fails_if_only_the_closed_machine_has_a_server():
    job = Job(min_workers=1)
    job.send(b"s0", Leave("shutdown"))
    job.miss(0, 1, is_new=True)
    job.run(11)
    for peer in job.worker_peers:
        error = job.last(peer, Failed)
        assert error.kind == "Unreachable" and "or start a server on" in error.hint


def test_an_evicted_worker_learns_of_it_although_the_job_ends_before_its_next_heartbeat():
    job = Job(min_workers=1)
    job.wait(11, (b"w0", b"s0", b"s1"))
    job.send(b"w0", Leave("shutdown"))
    assert job.over() == [False]
    (error,) = job.got(b"w1", Failed)  # unasked, since the coordinator may exit now
    assert error.kind == "Evicted" and "no heartbeat" in error.message
    job.beat(b"w1")
    assert job.got(b"w1", Failed) == [error] * 2 and not job.got(b"w1", Left)
