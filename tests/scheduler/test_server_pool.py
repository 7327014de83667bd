"""A launcher's daemons serve its job (E15), and a job borrows the operator's servers (E16)."""

import pytest

from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto.control import (
    OWN_JOB,
    Failed,
    Heartbeat,
    JobEnd,
    Leave,
    Refusal,
    Register,
    StatusQuery,
    Waiting,
    Welcome,
)
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.proto.transport.liveness import new_name
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.admission import require_role
from gradsum.scheduler.coordinator.members.job_settings import config_of
from gradsum.scheduler.coordinator.members.owned_daemons import WAITS_FOR_OWNER
from gradsum.scheduler.coordinator.monitoring import ServiceView
from gradsum.scheduler.coordinator.own_status import OwnStatus
from gradsum.scheduler.plan.policy import Policy
from gradsum.settings.table import Settings

from .driver import CoreDriver, digest, hello, relay, spec
from .service_driver import ServiceDriver

RUNNING = spec("value", 4)._replace(policy=Policy(op="state", root=0))


class Pool(ServiceDriver):
    """All processes answer: members with heartbeats and acknowledgments, idle servers by Hello."""

    def __init__(self, **options):
        super().__init__(jobs=3, **options)
        self.idle = {}
        self.steps = {}

    def add_server(self, number, **changes):
        changes["pulse"] = new_name()
        self.idle[self.server(number, **changes)] = number, changes

    def start_job(self, name, owner="", step=1):
        for rank in range(2):
            self.steps[self.worker(name, rank, control=owner, machine=name)] = step
        self.pass_time(0.5)

    def find(self, name):
        return next(hosted.core for hosted in self.core.active if hosted.job == name)

    def list_servers(self, name):
        return sorted(server.peer for server in self.find(name).members.servers.values())

    def find_epoch(self, peer):
        cores = (hosted.core for hosted in self.core.active if peer in hosted.peers)
        return next((core.job.plans.current.epoch for core in cores if core.job), 0)

    def pass_time(self, seconds):
        for _ in range(round(seconds / 0.25)):
            serving = {peer for job in self.core.active for peer in self.list_servers(job.job)}
            for peer, (number, changes) in self.idle.items():
                if peer not in serving:
                    self.server(number, **changes)
                elif plans := self.got(peer, PlanMessage):
                    self.send(peer, PlanAck(plans[-1].epoch))
            for peer, step in (dict.fromkeys(serving, 0) | self.steps).items():
                epoch = self.find_epoch(peer)
                self.send(peer, Heartbeat(self.tokens[peer], step, epoch, 0, digest(), 0.0, {}))
            self.wait(0.25)


def test_a_job_borrows_only_once_it_has_taken_a_step():
    pool = Pool()
    pool.add_server(0)
    pool.add_server(1)
    pool.start_job("a", step=0)
    pool.pass_time(3)
    assert pool.list_servers("a") == [b"s0"]
    pool.steps = dict.fromkeys(pool.steps, 1)
    pool.pass_time(1)
    assert pool.list_servers("a") == [b"s0", b"s1"]


def test_each_job_borrows_one_process_of_each_agent():
    pool = Pool()
    for number, agent in enumerate("xyxyxy"):
        pool.add_server(number, agent=agent)
    pool.start_job("a")
    pool.start_job("b")
    pool.pass_time(5)
    for name in "ab":
        servers = pool.find(name).members.servers.values()
        assert sorted(server.hello.launcher for server in servers) == ["x", "y"]
    assert not any("given back" in line for line in pool.logs())


def test_a_job_with_a_running_value_borrows_nothing():
    pool = Pool()
    pool.add_server(0)
    pool.start_job("a")
    pool.register(b"a0", 1, RUNNING)
    pool.add_server(1)
    pool.pass_time(3)
    assert pool.list_servers("a") == [b"s0"]


def test_a_running_value_returns_the_surplus_at_once():
    pool = Pool()
    pool.add_server(0)
    pool.start_job("a", owner="ann")
    pool.add_server(1, local="ann")
    assert pool.list_servers("a") == [b"s0", b"s1"]
    pool.register(b"a0", 1, RUNNING)
    pool.pass_time(1)
    assert pool.list_servers("a") == [b"s1"]
    assert pool.last(b"s0", JobEnd) == JobEnd("a", failed=False)
    assert len(pool.find("a").job.plans.current.lost) == 1
    assert not pool.logs("warning")


def test_borrowed_servers_do_not_raise_the_limit_of_memory():
    pool = Pool()
    for number in range(2):
        pool.add_server(number, memory=4000, machine=f"cpu{number}")
    pool.start_job("a")
    pool.pass_time(1)
    assert pool.list_servers("a") == [b"s0", b"s1"]
    pool.send(b"a0", Register(1, "", (spec("large", 1000),)))
    assert "the limit is 3000" in pool.last(b"a0", Failed).message


def test_two_jobs_of_one_launcher_share_its_servers():
    pool = Pool()
    for number in range(2):
        pool.add_server(number, local="ann")
    pool.start_job("a", owner="ann")
    assert pool.list_servers("a") == [b"s0", b"s1"]
    pool.start_job("b", owner="ann")
    pool.start_job("c", owner="bob")
    pool.pass_time(15)
    assert [pool.list_servers(name) for name in "abc"] == [[b"s0"], [b"s1"], []]


def test_a_launcher_learns_only_of_its_own_job():
    pool = Pool()
    pool.add_server(0)
    pool.start_job("a", owner="ann")
    finished = [{"job": "c", "number": 2}, {"job": "b", "number": 1}]
    status = OwnStatus(
        ServiceView(pool.core),
        lambda job: {**job, "service": {"running": ["a"], "finished": finished}},
        is_launched=False,
    )
    status.record_end(["bob"])
    status.record_end(["eve"])
    ann, bob = map(status.describe, ("ann", "bob"))
    assert (ann["job"], ann["state"], ann["service"]) == ("a", "running", {"finished": []})
    assert (bob["job"], bob["state"], bob["service"]) == (None, "idle", {"finished": finished[1:]})


def test_a_launcher_without_an_id_learns_of_none_of_several_jobs():
    pool = Pool()
    pool.add_server(0)
    pool.start_job("a")
    service = {"running": ["a"], "finished": [{"job": "b", "number": 1}]}
    status = OwnStatus(
        ServiceView(pool.core), lambda job: {**job, "service": service}, is_launched=False
    )
    status.record_end([])
    seen = status.describe("")
    assert (seen["job"], seen["members"], seen["service"]) == (None, (), {"finished": []})


def test_a_workers_key_asks_only_for_a_launchers_job():
    require_role("worker", StatusQuery(1, f"{OWN_JOB}ann"), several=True)
    with pytest.raises(ProtocolError, match="admin key"):
        require_role("worker", StatusQuery(1, "a"), several=True)


def test_the_relay_of_a_refused_launcher_stays_out_of_the_job():
    driver = CoreDriver()
    driver.start()
    driver.send(b"r", relay(1, launcher="bob").with_owner("bob"))
    assert driver.inbox == {b"r": [Waiting(WAITS_FOR_OWNER)]}
    driver.send(b"r", Leave("shutdown"))
    assert not any(driver.core.members.evicted.values())
    assert not driver.logs()


@pytest.mark.parametrize("is_launched", [False, True])
def test_workers_without_an_owner_use_only_the_servers_of_the_coordinators_launcher(is_launched):
    driver = CoreDriver(is_launched=is_launched)
    driver.send(b"s0", hello("server", 0).with_owner("ann"))
    for rank in range(2):
        driver.send(b"w%d" % rank, hello("worker", rank))
    assert bool(driver.got(b"s0", PlanMessage)) == is_launched
    assert bool(driver.got(b"s0", Refusal)) != is_launched


def test_a_held_server_is_admitted_with_the_first_worker_of_its_launcher():
    driver = CoreDriver(min_workers=1, max_workers=3)
    driver.start()
    driver.send(b"s1", hello("server", 1).with_owner("bob"))
    assert not driver.got(b"s1", Welcome)
    driver.send(b"w2", hello("worker", 2).with_owner("bob"))
    assert driver.last(b"s1", Welcome).rank == 1


@pytest.mark.parametrize(("start_timeout", "wait"), [(300.0, 10.0), (8.0, 4.0)])
def test_a_job_waits_a_lease_for_the_servers_beyond_its_minimum(start_timeout, wait):
    driver = CoreDriver(servers=3, min_servers=2, start_timeout=start_timeout)
    peers = (b"s0", b"s1", b"w0", b"w1")
    for peer, role in zip(peers, ("server", "server", "worker", "worker"), strict=True):
        driver.send(peer, hello(role, int(peer[1:])))
    driver.wait(wait - 0.5, peers)
    assert driver.core.phase is JobPhase.WAITING
    assert "--min-servers are enough" in driver.last(b"w0", Waiting).text
    driver.wait(1.0, peers)
    assert len(driver.last(b"s0", PlanMessage).servers) == 2


def test_a_job_does_not_start_below_its_minimum_of_servers():
    driver = CoreDriver(servers=3, min_servers=2, start_timeout=20.0)
    peers = (b"s0", b"w0", b"w1")
    for peer, role in zip(peers, ("server", "worker", "worker"), strict=True):
        driver.send(peer, hello(role, int(peer[1:])))
    driver.wait(21.0, peers)
    assert "2 of 3 servers" in driver.last(b"w0", Failed).message


def test_an_elastic_job_starts_without_the_server_of_a_late_machine():
    driver = CoreDriver(servers=2, min_workers=1, start_timeout=20.0)
    for index, owner in enumerate(("ann", "bob")):
        driver.send(b"s%d" % index, hello("server", index).with_owner(owner))
    driver.send(b"w0", hello("worker", 0).with_owner("ann"))
    driver.wait(20.5, (b"s0", b"s1", b"w0"))
    assert len(driver.last(b"s0", PlanMessage).servers) == 1
    assert not driver.got(b"s1", PlanMessage)


def test_the_minimum_cannot_exceed_the_servers():
    with pytest.raises(ConfigError, match="--min-servers 3 is out of range"):
        config_of(Settings(), 2, 2, min_servers=3)


def test_a_server_that_exits_after_one_job_is_kept_for_a_job_that_needs_it():
    pool = Pool()
    for number in range(2):
        pool.add_server(number, auto_relay=True)  # Hello.serves_once
    pool.start_job("a")
    pool.pass_time(3)
    assert pool.list_servers("a") == [b"s0"]
    pool.start_job("b")
    assert pool.list_servers("b") == [b"s1"]


def test_a_long_lease_does_not_delay_workers_that_lack_their_launchers_id():
    pool = Pool(lease=60.0)
    pool.add_server(0, local="launcher", machine="a")
    pool.start_job("a")
    pool.pass_time(9)
    assert pool.list_servers("a") == []
    pool.pass_time(2)
    assert pool.list_servers("a") == [b"s0"]


def test_workers_in_a_container_get_the_server_that_their_launcher_runs_outside_it():
    pool = Pool()
    pool.add_server(0, local="stranger", machine="another boot:1")
    pool.add_server(1, local="launcher", machine="boot:1")
    for rank in range(2):
        pool.steps[pool.worker("a", rank, machine="boot:2")] = 1
    pool.pass_time(12)
    assert pool.list_servers("a") == [b"s1"]
