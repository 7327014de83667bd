"""A cut ends no job that could have waited (E17a), whatever the job is doing at that moment."""

import pytest

from gradsum.errors import Unreachable
from gradsum.scheduler.coordinator.failure_detector import FailureDetector
from gradsum.scheduler.coordinator.job_phases import JobPhases
from gradsum.scheduler.coordinator.members.cut_off import CutOffWatch
from gradsum.scheduler.coordinator.members.minimum import Shortage
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from tests.sim.cluster import Hang
from tests.sim.elastic import run_elastic
from tests.sim.shared import Job, Worker, run_shared

REQUEST_TIMEOUT = 60.0


def run_service(seed, **options):
    """Return a service with or without --jobs, for fixed or elastic jobs."""
    elastic = {"min_workers": 1} if seed % 4 >= 2 else {}
    return run_shared(seed, jobs=seed % 2 * 3, machine="c", **elastic, **options)


def cut_off_the_coordinator(service, seconds):
    service.cut.update(service.coordinator.machines.values())
    service.sleep(11.0)
    if service.rng.random() < 0.5:
        service.coordinator.close_cut_links()
    service.sleep(seconds - 11.0)
    service.heal(within=3.0)


def cut_a_plan_change(seed):
    """A server arrives, and the cut begins at some moment of the change that follows."""
    with run_service(seed) as service:
        job = service.start_job("a")
        job.train()
        job.pace = 1.0
        service.sleep(6.0)
        service.start_server("cpu1")
        service.until(lambda: job.core.job.plans.fences.number)
        service.sleep(service.rng.random() * (0.2, 1.0, 2.5)[seed % 3])
        cut_off_the_coordinator(service, REQUEST_TIMEOUT + 15.0)
        job.train()
        job.finish()
        assert not service.said(" ended: ")


def cut_a_request(seed):
    """The ranks register another tensor while the coordinator is cut off."""
    with run_service(seed) as service:
        job = service.start_job("a")
        job.train()
        service.sleep(6.0)
        job.ends_with_broadcast = True
        job.steps = max(worker.step for worker in job.workers) + 2
        cut_off_the_coordinator(service, REQUEST_TIMEOUT + 15.0)
        job.finish()


def cut_the_wait_for_the_start(seed):
    """Rank 0 waits for rank 1, and it, the server or the coordinator is cut off."""
    with run_service(seed) as service:
        job = Job(service, "a", serves=False)
        job.workers = service.workers
        job.workers.append(Worker(job, 0, "a0", None))
        service.until(lambda: job.workers[0].session.welcome)
        service.sleep(service.rng.random() * 2)
        service.cut.update((["a0", "cpu0"], ["a0"], ["cpu0"])[seed % 3])
        service.sleep(12.0)
        if service.rng.random() < 0.5:
            service.coordinator.close_cut_links()
        service.sleep(service.rng.random() * 10)
        service.heal(within=2.0)
        service.sleep(service.rng.random() * 3)
        job.workers.append(Worker(job, 1, "a1", None))
        job.train()
        job.finish()


def cut_any_moment(seed):
    """The cut begins during the start, the first registration or the first steps."""
    with run_service(seed) as service:
        job = Job(service, "a", serves=False)
        job.start_workers()
        service.sleep(service.rng.random() * (0.1, 0.5, 3.0)[seed % 3])
        cut_off_the_coordinator(service, 25.0)
        job.train()
        job.finish()


def cut_one_member(seed):
    """During a plan change, a worker is cut off within its lease, or a server for any time."""
    with run_service(seed) as service:
        job = service.start_job("a")
        job.train()
        service.start_server("cpu1")
        service.sleep(service.rng.random() * 3)
        machine, seconds = (("a0", 6.0), ("cpu0", 30.0), ("cpu1", 30.0))[seed % 3]
        service.cut.add(machine)
        service.sleep(service.rng.random() * seconds)
        service.heal(within=1.0)
        job.train()
        job.finish()


def cut_the_first_plan(seed):
    """The cut begins as soon as the server and both workers have their first plan."""
    with run_service(seed) as service:
        job = Job(service, "a", serves=False)
        service.sleep(1.0)
        job.workers = service.workers
        job.workers += [Worker(job, rank, f"a{rank}", None) for rank in range(2)]
        service.until(lambda: all(worker.session.protocol.epoch for worker in job.workers))
        assert service.servers[0]._protocol.patience > REQUEST_TIMEOUT
        cut_off_the_coordinator(service, REQUEST_TIMEOUT + 15.0)
        job.train()
        job.finish()


def cut_the_wait_for_a_server(seed):
    """The only server fails, and its replacement cannot register until the cut has healed."""
    with run_service(seed) as service:
        job = service.start_job("a")
        job.train()
        service.servers[0].stop()
        service.until(lambda: service.said("no server is left"))
        cut_off_the_coordinator(service, 40.0)
        service.sleep(service.rng.random() * 15)
        service.start_server("cpu1")
        job.train()
        job.finish()


def cut_the_machine_of_a_server(seed):
    """The coordinator runs beside a server, and the connections to that are the last to return."""
    with run_service(seed, machines=seed // 4 % 2) as service:
        server = service.start_server("c")
        job = service.start_job("a")
        job.train()
        service.sleep(6.0)
        service.network.blocks = lambda dialer, target: target is server
        for socket in list(server.sockets):
            socket.apply_firewall()
        service.cut.update([*job.machines, "cpu0"])
        service.sleep(12.0 + service.rng.random() * 25)
        service.heal(within=1.0)
        service.sleep(3.0)
        service.network.blocks = lambda dialer, target: False
        job.train()
        job.finish()
        assert not service.said(" ended: ")


def lose_a_machine_beside_a_worker(seed):
    """A coordinator on a training machine reports the loss of the other within the lease."""
    with run_shared(seed, jobs=seed % 2 * 3, machine="a0") as service:
        job = service.start_job("a")
        job.train()
        service.cut.update(["a1", "cpu0"])
        job.workers[[worker.rank for worker in job.workers].index(1)].kill()
        service.sleep(service.config.lease + 2.0)
        assert service.said("no heartbeat for")


def restart_in_a_cut(seed):
    """The coordinator resumes from its journal during a cut, or just before one (E18b)."""
    with run_shared(seed, jobs=0, machine="c", min_workers=seed % 2) as service:
        job = service.start_job("a")
        job.train()
        job.pace = 1.0
        service.sleep(6.0)
        job.ends_with_broadcast = True
        job.steps = max(worker.step for worker in job.workers) + 5
        if seed % 3 == 0:
            service.coordinator.restart(0.5)
            service.sleep(0.5 + service.rng.random() * 0.6)
        else:
            service.clock.after(service.rng.random() * 60, lambda: service.coordinator.restart(3.0))
        service.cut.update([*job.machines, "cpu0"])
        service.sleep(REQUEST_TIMEOUT + 15.0)
        service.heal(within=3.0)
        job.finish()
        assert not service.said(" ended: ")


def cut_a_late_join(seed):
    """The cut begins while a node enters the job, or during the gathers that hand it the state."""
    with run_elastic(seed, has_machines=True, machine="c") as job:
        job.pace = 1.0
        job.start(0, 1)
        job.train()
        job.start(2)
        job.until(lambda: all(worker.session.protocol.welcome for worker in job.workers))
        if seed % 2:
            job.until(lambda: any(worker.session.protocol.epoch for worker in job.list_node(2)))
        job.sleep(job.rng.random() * (2.0, 0.05)[seed % 2])
        job.coordinator.is_cut = lambda machine: True
        job.sleep(REQUEST_TIMEOUT + 15.0)
        job.coordinator.is_cut = lambda machine: False
        job.finish()
        assert {worker.exit for worker in job.workers} == {"done"}


def cut_the_wait_for_workers(seed):
    """The cut lasts longer than min_workers_wait, and the replacement comes after it."""
    with run_elastic(seed, nodes=2, wait=20.0, has_machines=True, machine="c") as job:
        job.start(0, 1)
        job.train()
        job.kill(1)
        job.until(lambda: job.said("min_workers_wait"))
        job.coordinator.is_cut = lambda machine: True
        job.sleep(30.0)
        job.coordinator.is_cut = lambda machine: False
        job.sleep(3.0)
        job.start(1)
        job.finish()


def lose_the_server_too(seed):
    """A worker that hears neither the coordinator nor a server gives up in the usual time."""
    with run_service(seed) as service:
        job = service.start_job("a")
        job.train()
        service.sleep(6.0)
        service.cut.update([*job.machines, "cpu0"])
        service.servers[0].kill()
        service.sleep(REQUEST_TIMEOUT + 5.0)
        assert all(isinstance(worker.exit, Unreachable) for worker in job.workers)


CASES = [
    cut_a_plan_change,
    cut_a_request,
    cut_the_wait_for_the_start,
    cut_any_moment,
    cut_one_member,
    cut_the_first_plan,
    cut_the_wait_for_a_server,
    cut_the_machine_of_a_server,
    lose_a_machine_beside_a_worker,
    restart_in_a_cut,
    cut_a_late_join,
    cut_the_wait_for_workers,
    lose_the_server_too,
]


@pytest.mark.parametrize("case", CASES)
def test_e17a_a_job_waits_as_long_as_that_can_help(case):
    case(1)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("case", CASES)
def test_e17a_a_job_waits_with_any_seed(case, seed):
    case(seed)


BUGS = {
    "no promise": (cut_a_plan_change, CutOffWatch, "find_limit", lambda self: 0.0),
    "no second Hello": (cut_the_wait_for_the_start, WorkerProtocol, "awaits_start", False),
    "late promise": (cut_the_first_plan, FailureDetector, "announce_outage_limit", lambda _: None),
    "no pause": (cut_the_wait_for_a_server, JobPhases, "discount_pause", lambda *_: None),
    "no pause for workers": (cut_the_wait_for_workers, Shortage, "discount_pause", lambda *_: None),
    "any contact": (cut_the_machine_of_a_server, CutOffWatch, "_proves_contact", lambda *_: True),
}


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_seeds_find_a_planted_bug(monkeypatch, name):
    case, owner, attribute, bug = BUGS[name]
    monkeypatch.setattr(owner, attribute, bug)
    with pytest.raises((AssertionError, Hang)):
        for seed in range(6):
            case(seed)
