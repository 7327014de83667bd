"""A coordinator without options: any number of jobs, on the servers and the memory that exist."""

from unittest.mock import Mock

import pytest

from gradsum.proto.control import (
    Failed,
    Heartbeat,
    Leave,
    Refusal,
    Register,
    Registered,
    Waiting,
    Welcome,
)
from gradsum.proto.member_protocol import WORKER_SILENCE
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.scheduler.coordinator.jobs import job_memory
from gradsum.scheduler.plan.policy import Policy

from .driver import hello, relay, spec
from .service_driver import ServiceDriver

MEMORY = 8000  # of each machine


class OpenService(ServiceDriver):
    """Each machine has an agent, which keeps one idle process. Workers of ``silent`` jobs stall."""

    def __init__(self, machines=1, **config):
        super().__init__(jobs=0, probe_links=False, **config)
        self.maker = self.maker._replace(takes_all_servers=True)
        self.open()
        self.machines = [f"cpu{number}" for number in range(machines)]
        self.silent = {}  # since when
        self.steps = {}
        self._idle = {}
        self._started = self._requests = 0
        self.offer_servers()

    def offer_servers(self):
        waiting = {entry.hello.launcher for entry in self.core.idle_servers}
        for machine in self.machines:
            if machine not in waiting:
                self._started += 1
                self._idle[machine] = self._started
            place = {"machine": machine, "host": machine, "memory": MEMORY}
            self.server(self._idle[machine], machine, **place)

    def pass_time(self, seconds):
        for _ in range(round(seconds / 0.25)):
            self.offer_servers()
            for hosted in self.core.active:
                self._answer(hosted)
            self.wait(0.25)

    def _answer(self, hosted):
        core = hosted.core
        silence = {WORKER_SILENCE: self.now - self.silent.get(hosted.job, self.now)}
        for member in list(core.members.everyone()):
            if member.is_worker and hosted.job in self.silent:
                continue
            if not member.is_worker and (plans := self.got(member.peer, PlanMessage)):
                self.send(member.peer, PlanAck(plans[-1].epoch))
            step = self.steps.get(hosted.job, 0)
            epoch = core.job.plans.current.epoch if core.job else 0
            self.send(member.peer, Heartbeat(member.token, step, epoch, 0, b"", 0.0, silence))

    def start_job(self, name, size=1, **changes):
        for rank in range(size):
            self.worker(name, rank, size, **changes)
        self.pass_time(1)

    def find(self, name):
        return next(hosted.core for hosted in self.core.active if hosted.job == name)

    def add_tensor(self, name, nbytes, **policy):
        """Return the error of a job's further tensor, or None."""
        self._requests += 1
        tensor = spec(f"t{self._requests}", nbytes // 4)._replace(policy=Policy(**policy))
        peer = f"{name}0".encode()
        self.send(peer, Register(self._requests, "", (tensor,)))
        answers = self.got(peer, Registered) + self.got(peer, Failed)
        (answer,) = [each for each in answers if each.req == self._requests]
        return answer if isinstance(answer, Failed) else None


def test_jobs_of_any_size_start_on_all_servers_that_exist():
    service = OpenService(machines=3)
    for size, name in enumerate("abcdef", 1):
        service.start_job(name, size)
        plan = service.last(f"{name}0".encode(), PlanMessage)
        assert (plan.epoch, len(plan.members)) == (1, size)
        assert sorted(server.machine for server in plan.servers) == service.machines
    assert not service.logs("warning")
    assert not [text for text in service.logs() if "of 1 servers" in text]


def test_the_first_plan_also_has_the_servers_of_the_launcher():
    service = OpenService(machines=2)
    service.server(90, local="ann", machine="gpu")
    service.server(91, local="bob", machine="other")
    service.start_job("a", control="ann")
    plan = service.last(b"a0", PlanMessage)
    assert sorted(server.machine for server in plan.servers) == ["cpu0", "cpu1", "gpu"]


def test_the_relay_of_an_unnamed_job_finds_it_by_its_launcher():
    service = OpenService()
    unnamed = {"job": "default", "unnamed": True}
    for pid, owner in enumerate(("ann", "bob")):
        service.send(owner.encode(), relay(pid, launcher=owner, local=owner, **unnamed))
    for owner in "bob", "ann":
        worker = hello("worker", 0, world=1, control=owner, run=owner, machine="one", **unnamed)
        service.send(f"worker of {owner}".encode(), worker)
    relays = [hosted.core.members.relays.members.values() for hosted in service.core.active]
    assert [[each.peer for each in found] for found in relays] == [[b"bob"], [b"ann"]]


def test_a_job_without_servers_says_what_to_type_and_takes_up_later_ones():
    service = OpenService(machines=0)
    service.start_job("a")
    service.pass_time(4)
    advice = "no server is free; start one with: gradsum server"
    assert service.last(b"a0", Waiting).text.endswith(advice)
    assert len([text for text in service.logs() if advice in text]) == 1
    service.machines.append("cpu0")
    service.pass_time(1)
    assert service.got(b"a0", PlanMessage)
    service.steps["a"] = 1
    service.machines.append("cpu1")
    service.pass_time(1)
    assert len(service.find("a").members.servers) == 2


def test_a_launcher_that_joins_waits_for_its_job_and_a_script_needs_a_size():
    service = OpenService()
    joiner = service.worker("a", None, None, launcher="x")
    assert "not running yet" in service.last(joiner, Waiting).text
    service.worker("b", None, None)
    service.pass_time(1)
    assert "is not set" in service.last(service.worker("b", None, None), Refusal).message
    assert not service.core.active


def test_a_lone_job_has_the_memory_of_all_machines_and_keeps_those_that_it_needs():
    service = OpenService(machines=3)
    service.start_job("a")
    loans = service.find("a").loans
    assert service.add_tensor("a", 4000) is None
    assert len(loans.list_returnable()) == 2
    assert service.add_tensor("a", 4000) is None
    assert len(loans.list_returnable()) == 1
    assert service.add_tensor("a", 10000) is None
    assert not loans.list_returnable()
    assert "the limit is 18000" in service.add_tensor("a", 4).message


def test_a_job_with_a_running_value_keeps_its_servers():
    service = OpenService(machines=2)
    service.start_job("a")
    assert service.add_tensor("a", 16, op="state", root=0) is None
    service.pass_time(5)
    assert len(service.find("a").members.staying_servers) == 2


def test_a_new_job_is_refused_the_memory_that_a_running_one_holds():
    service = OpenService(machines=2)
    service.start_job("a")
    assert service.add_tensor("a", 4000) is None  # two copies of one half on each machine
    service.steps["a"] = 1
    service.start_job("b")
    error = service.add_tensor("b", 2004)
    assert "needs 1.957 KiB of memory on cpu0, but only 1.953 KiB are free" in error.message
    assert "when another has ended" in error.hint and "'a'" not in error.message
    assert service.add_tensor("b", 2000) is None
    assert service.add_tensor("a", 1200) is None, "the new job has left it room to grow"
    assert service.add_tensor("a", 4) is not None
    assert not service.over()
    service.send(b"a0", Leave(""))
    assert service.add_tensor("b", 10000) is None


def test_max_job_bytes_replaces_the_check():
    service = OpenService(max_job_bytes=6000)
    for name in "ab":
        service.start_job(name)
        assert service.add_tensor(name, 6000) is None


def test_a_job_does_not_take_up_a_server_whose_memory_another_holds():
    service = OpenService(machines=0)
    service.server(90, local="bob", machine="gpu", memory=MEMORY)
    service.start_job("b", control="bob")
    assert service.add_tensor("b", 2000) is None
    service.machines.append("cpu0")
    service.start_job("a")
    assert service.add_tensor("a", 2000) is None
    service.steps["b"] = 1
    service.pass_time(2)
    assert len(service.find("b").members.servers) == 1
    service.send(b"a0", Leave(""))
    service.pass_time(1)
    assert len(service.find("b").members.servers) == 2


@pytest.mark.parametrize(("nbytes", "survivors"), [(400, "abc"), (1600, "bc"), (3000, "c")])
def test_silent_jobs_make_way_only_as_far_as_their_memory_is_needed(nbytes, survivors):
    service = OpenService(reclaim_after=20.0, lease=600.0)
    for name in "ab":
        service.start_job(name)
        assert service.add_tensor(name, 1200) is None
        service.silent[name] = service.now
    service.start_job("c")
    assert service.add_tensor("c", 1600) is not None
    service.pass_time(21)
    assert service.add_tensor("c", nbytes) is None
    assert "".join(hosted.job for hosted in service.core.active) == survivors


def test_a_worker_that_registers_again_finds_its_job_by_its_token():
    service = OpenService()
    service.start_job("default")
    again = hello("worker", 0, job="default", world=2, unnamed=True, token=service.tokens[b"d0"])
    service.send(b"again", again)
    assert service.last(b"again", Welcome).token == again.token


def test_a_job_that_has_grown_gets_a_replacement_for_its_last_server():
    service = OpenService()
    for name, nbytes in ("a", 2000), ("b", 1000):
        service.start_job(name)
        assert service.add_tensor(name, nbytes) is None
    service.steps["a"] = 1
    service.pass_time(1)
    assert service.add_tensor("a", 600) is None  # nine tenths of the memory are now in use
    (lost,) = service.find("a").members.servers.values()
    service.send(lost.peer, Leave(""))
    service.pass_time(2)
    (heir,) = service.find("a").members.servers.values()
    assert heir.incarnation != lost.incarnation


def test_the_work_of_a_registration_does_not_grow_with_the_square_of_the_machines(monkeypatch):
    service = OpenService(machines=16)
    for name in "ab":
        service.start_job(name)
        assert service.add_tensor(name, 400) is None
    locate = Mock(wraps=job_memory.locate)
    monkeypatch.setattr(job_memory, "locate", locate)
    assert service.add_tensor("a", 4) is None
    assert 0 < locate.call_count < 16 * 16
