"""A server's shards are asked for when a job takes it, and count as that one server (E22)."""

from gradsum.proto.control import Heartbeat, JobEnd, Leave, Waiting, Welcome
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.server_shards import GATHER_TIME

from .driver import CoreDriver, digest, hello
from .service_driver import ServiceDriver


def greet(driver, number, agent="x", machine=None, size=3):
    """Let a process say hello. The tens of its number are its team, and the ones its shard."""
    place = {"run": f"team{number // 10}", "node_rank": number % 10, "node_size": size}
    names = {"launcher": agent, "machine": machine or agent, "pulse": b"pulse s%d" % number}
    driver.send(b"s%d" % number, hello("server", number, **place, **names))


def greet_workers(driver):
    for rank in range(2):
        driver.send(b"w%d" % rank, hello("worker", rank))


def acknowledge(driver):
    for peer in [peer for peer in driver.inbox if peer.startswith(b"s")]:
        if plans := driver.got(peer, PlanMessage):
            driver.send(peer, PlanAck(plans[-1].epoch))


def test_shards_do_not_satisfy_the_number_of_servers_and_are_in_the_first_plan():
    driver = CoreDriver(servers=2, probe_links=False)
    greet(driver, 10)
    assert driver.last(b"s10", Welcome).node_size == 0
    greet_workers(driver)
    assert driver.last(b"s10", Welcome).node_size == 3
    for number in 11, 12:
        greet(driver, number)
    driver.wait(2.5)
    assert "1 of 2 servers" in driver.last(b"w0", Waiting).text
    for number in 20, 21, 22:
        assert driver.core.phase is JobPhase.WAITING
        greet(driver, number, "y")
    acknowledge(driver)
    assert len(driver.last(b"w0", PlanMessage).servers) == 6


def test_a_job_starts_without_shards_that_are_late():
    driver = CoreDriver()
    greet(driver, 10)
    greet_workers(driver)
    driver.wait(GATHER_TIME + driver.config.tick)
    acknowledge(driver)
    assert len(driver.last(b"w0", PlanMessage).servers) == 1
    greet(driver, 11)
    assert driver.got(b"s11", Welcome)


def test_shards_end_with_their_job_and_a_late_one_does_not_enter_the_next():
    driver = CoreDriver()
    greet(driver, 10, size=2)
    greet_workers(driver)
    greet(driver, 11, size=2)
    greet(driver, 12, size=2)
    assert driver.got(b"s12", JobEnd) and not driver.got(b"s12", Welcome)
    acknowledge(driver)
    for peer in driver.worker_peers:
        driver.send(peer, Leave("done"))
    assert [server.peer for server in driver.core.members.servers.values()] == [b"s10"]
    greet(driver, 13, size=2)
    assert driver.got(b"s13", JobEnd) and not driver.got(b"s13", Welcome)


def test_the_servers_of_one_machine_do_not_each_take_all_of_its_cores():
    driver = CoreDriver(servers=4)
    for team in range(1, 5):
        greet(driver, 10 * team, str(team), "one", size=8)
    greet_workers(driver)
    assert sum(driver.last(b"s%d0" % team, Welcome).node_size for team in range(1, 5)) == 8


class Service(ServiceDriver):
    def find(self, name):
        return next(hosted.core for hosted in self.core.active if hosted.job == name)

    def list_servers(self, name):
        return sorted(server.peer for server in self.find(name).members.servers.values())

    def pass_time(self, seconds):
        for _ in range(round(seconds / 0.25)):
            acknowledge(self)
            for hosted in self.core.active:
                job = hosted.core.job
                epoch = 0 if job is None else job.plans.current.epoch
                for member in list(hosted.core.members.everyone()):
                    self.send(member.peer, Heartbeat(member.token, 1, epoch, 0, digest(), 0.0, {}))
            self.wait(0.25)

    def start_job(self, name, *shards):
        for rank in range(2):
            self.worker(name, rank)
        for number in shards:
            greet(self, number)
        self.pass_time(0.5)


def test_shards_go_to_the_job_of_their_first_process_even_if_another_lacks_servers():
    service = Service(probe_links=False)
    greet(service, 10)
    service.start_job("a")
    service.start_job("b", 11, 12)
    assert service.list_servers("a") == [b"s10", b"s11", b"s12"]
    assert service.list_servers("b") == []


def test_a_borrowed_server_is_given_back_with_all_of_its_shards():
    service = Service(probe_links=False)
    greet(service, 10)
    service.start_job("a", 11, 12)
    assert not service.find("a").loans.list_returnable()
    for number in 20, 21, 22:
        greet(service, number, "y")
    assert len(service.list_servers("a")) == 6
    service.start_job("b")
    service.pass_time(8)
    assert service.list_servers("a") == [b"s10", b"s11", b"s12"]
    assert all(service.got(b"s%d" % number, JobEnd) for number in (20, 21, 22))
