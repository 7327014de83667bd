"""The coordinator's work grows no faster than the job. Work is counted in lines of Python."""

import random
import sys
import zlib
from contextlib import ExitStack

import pytest

from benchmarks.cluster.events import KINDS, Cluster, choose_terms
from benchmarks.cluster.networks import SimulatedNetwork
from gradsum.errors import ProtocolError
from gradsum.proto import control
from gradsum.proto.control import CONTROL, Failed, Register, Registered, TableMessage
from gradsum.proto.deflation import deflate
from gradsum.proto.limits import MAX_CONTROL
from gradsum.scheduler.coordinator import core
from gradsum.scheduler.coordinator.members.admission import decode
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from tests.scheduler.driver import CoreDriver

MAX_GROWTH = 4.5  # for three times the machines; quadratic work would give 9


class CountingNetwork(SimulatedNetwork):
    """Each line of the coordinator takes the same time."""

    lines, line_seconds = 0, 2e-7

    def _read_work(self):
        return self.lines * self.line_seconds

    def _count(self, frame, event, argument):
        self.lines += 1
        return self._count

    def _run_coordinator(self, call):
        before = sys.gettrace()
        sys.settrace(self._count)
        try:
            super()._run_coordinator(call)
        finally:
            sys.settrace(before)


def count_work(kind, machines, last="end"):
    """Return the cost of each event. Heartbeats are rare, so that they hide nothing."""
    costs = {}
    with ExitStack() as stack:
        network = CountingNetwork(stack, choose_terms(kind, machines), heartbeat=3.0, suspect=6.0)
        for event, costs[event] in Cluster(network, kind, machines, 1, 3.0).measure_events():
            if event == last:
                break
    return costs


def find_growth(kind, machines, last):
    small, large = count_work(kind, machines, last), count_work(kind, 3 * machines, last)
    assert "loss" not in large or small["loss"].plans == large["loss"].plans == 2
    return {event: large[event].cpu_seconds / small[event].cpu_seconds for event in large}


@pytest.mark.parametrize("machines", [5, pytest.param(21, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", KINDS)
def test_three_times_the_machines_cost_about_three_times_the_work(kind, machines):
    growth = find_growth(kind, machines, "status" if kind == "run" else "join")
    assert {event: factor for event, factor in growth.items() if factor > MAX_GROWTH} == {}


def test_the_count_finds_a_look_at_all_members_for_each_request(monkeypatch):
    monkeypatch.setattr(core, "SMALL_JOB_WORKERS", 1000)
    assert find_growth("run", 2, "route")["route"] > MAX_GROWTH


def spec(name, size=4, ranks=()):
    return TensorSpec(name, "float32", "float32", (size,), Policy(ranks=ranks))


@pytest.fixture
def job():
    driver = CoreDriver(workers=40)
    driver.start()
    return driver


def test_new_tensors_share_a_message_which_comes_before_their_keys(job):
    for rank, name in enumerate("aba"):
        job.send(b"w%d" % rank, Register(1, "", (spec(name),)))
    job.send(b"w0", Register(1, "", (spec("a"),)))
    job.beat(b"s0")
    assert job.inbox == {b"s0": [control.HeartbeatReply(1, 0, 0, ())]}
    job.clear()
    job.wait(0.01)
    page = TableMessage(0, (spec("a"), spec("b")))
    assert job.inbox[b"s0"] == job.inbox[b"w39"] == [page]
    assert job.inbox[b"w0"] == [page, Registered(1, (0,)), Registered(1, (0,))]
    assert job.inbox[b"w1"] == [page, Registered(1, (1,))]


def test_no_other_answer_overtakes_new_tensors(job):
    for peer in job.worker_peers[1:]:
        job.send(peer, control.Gather(1, "barrier", 1, b""))
    job.send(b"w0", Register(1, "", (spec("a"),)), control.Gather(2, "barrier", 1, b""))
    assert list(map(type, job.inbox[b"w1"])) == [TableMessage, control.Gathered]


def test_a_failure_is_not_overtaken_by_the_ranks_that_leave(job):
    for rank in (0, 1):
        job.send(b"w%d" % rank, control.Fingerprints("end", "m", 1, True, (("w", "", rank, 0),)))
    for peer in job.worker_peers:
        job.send(peer, control.Leave("shutdown"))
    assert job.over() == [True]


def test_a_repetition_of_known_tensors_is_still_checked():
    job = CoreDriver(workers=3, max_job_bytes=100)
    job.start()
    known = spec("a"), spec("b", ranks=(0, 1))
    job.send(b"w0", Register(1, "", known, True, ("pool", 32)))
    job.send(b"w2", Register(1, "", known))
    assert "rank 2 is not in the domain" in job.last(b"w2", Failed).message
    job.send(b"w1", Register(1, "", known, True, ("pool", 101)))
    assert "too many bytes" in job.last(b"w1", Failed).message
    job.send(b"w2", Register(2, "", (spec("a", 5),)))
    job.send(b"w1", Register(2, "", known))
    assert "ranks disagree about tensor 'a'" in job.last(b"w1", Failed).message


def test_only_members_read_deflated_messages_and_only_whole_ones():
    message, generator = control.Waiting("waiting for rank 7; " * 500), random.Random(0)
    data = deflate(CONTROL.encode(message))
    assert len(data) < 200
    assert CONTROL.decode(memoryview(data)) == message
    assert deflate(noise := generator.randbytes(5000)) == noise
    with pytest.raises(ProtocolError, match="not a msgpack message"):
        decode(data)
    too_long = data[:2] + zlib.compress(bytes(MAX_CONTROL + 1))
    damaged = [data[:cut] + generator.randbytes(cut % 3 * 8) for cut in range(2, len(data))]
    for wrong in too_long, data + b"x", *damaged:
        with pytest.raises(ProtocolError, match="invalid or over 1048576 bytes"):
            CONTROL.decode(wrong)
