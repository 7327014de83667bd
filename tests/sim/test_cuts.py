"""A cut ends no job that could have waited (E17a), whatever the job is doing at that moment."""

import pytest

from gradsum.errors import Unreachable
from gradsum.scheduler.members.cut_off import CutOffWatch
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from tests.sim.cluster import Hang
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
        service.sleep(1.5)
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
}


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_seeds_find_a_planted_bug(monkeypatch, name):
    case, owner, attribute, bug = BUGS[name]
    monkeypatch.setattr(owner, attribute, bug)
    with pytest.raises((AssertionError, Hang)):
        for seed in range(6):
            case(seed)
