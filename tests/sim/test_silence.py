"""A coordinator that is cut off (E17), and silent jobs (E18), also with planted bugs."""

import pytest

from gradsum.errors import GradsumError, Refused
from gradsum.scheduler.coordinator.jobs import service_core
from gradsum.scheduler.coordinator.members import silent_job
from gradsum.scheduler.coordinator.members.cut_off import CutOffWatch
from gradsum.scheduler.coordinator.members.silent_job import ReclaimedWorkers, SilentJob
from tests.sim.cluster import Hang
from tests.sim.shared import run_shared

RECLAIM = 15.0


def start_slow_job(service, name="a", **options):
    job = service.start_job(name, **options)
    job.train()
    job.pace = 2.0  # so that a long outage takes few events
    service.sleep(2.0)  # the first heartbeats ask for the long lease
    return job


def list_states(service):
    return [outcome.state for outcome in service.coordinator.outcomes]


def cut_off_the_coordinator(seed):
    """The job trains on, and another one, which gets through first, does not displace it."""
    elastic = {"min_workers": 1} if seed % 5 == 4 else {}
    with run_shared(seed, jobs=seed % 2, reclaim_after=RECLAIM, **elastic) as service:
        a = start_slow_job(service, serves=seed % 3 == 1, is_patient=seed % 3 == 2)
        service.sleep(5.0)  # until the first fence has passed
        service.cut.update(["cpu0", *a.machines])
        service.sleep(11.0)
        if seed % 4 < 2:
            service.coordinator.close_cut_links()
        service.sleep(9.0 if seed < 4 else service.rng.choice((1.0, 20.0, 80.0)))
        a.train()
        b = service.start_job("b") if seed % 3 else None
        service.heal(within=6.0)
        service.sleep(12.0)
        a.train()
        assert b is None or all(isinstance(worker.exit, Refused) for worker in b.workers)
        a.finish()
        assert not service.said(" ended: ")


def lose_all_members(seed):
    """Nobody is left to show that the coordinator is not cut off, until the next job comes."""
    with run_shared(seed, jobs=seed % 2, machines=0) as service:
        start_slow_job(service, serves=True).vanish()
        service.sleep(service.rng.choice((12.0, 200.0)))
        if seed % 4 < 2:
            service.coordinator.close_cut_links()
        b = service.start_job("b", serves=True)
        b.train()
        b.finish()
        assert list_states(service) == ["failed", "done"]


def reclaim(seed, name, jobs, machines=1):
    with run_shared(seed, jobs=jobs, machines=machines, reclaim_after=RECLAIM) as service:
        serves = not machines or (jobs < 2 and seed % 2)
        start_slow_job(service, serves=serves, is_patient=True).vanish()
        vanished = service.clock.now
        service.sleep(service.rng.choice((0.0, 5.0, 100.0)))
        assert list_states(service) == []  # nobody has needed its place
        asked = service.clock.now
        b = service.start_job(name, serves=serves, place="b")
        service.until(lambda: list_states(service) or any(w.exit for w in b.workers))
        assert RECLAIM - 1 < service.clock.now - vanished < max(RECLAIM, asked - vanished) + 15
        b.train()
        b.finish()
        assert list_states(service) == ["failed", "done"]


def reclaim_the_place(seed):
    reclaim(seed, "b", jobs=seed // 2 % 2)


def reclaim_the_name(seed):
    reclaim(seed, "a", jobs=seed % 2 * 3)


def reclaim_the_servers(seed):
    reclaim(seed, "b", jobs=3)


def reclaim_a_service_without_servers(seed):
    reclaim(seed, "b", jobs=seed % 2, machines=0)


def keep_a_job_that_a_server_hears(seed):
    """Only the way from the workers to the coordinator is broken, or also the server's."""
    with run_shared(seed, jobs=seed % 2, reclaim_after=RECLAIM) as service:
        a = start_slow_job(service, is_patient=True)
        service.sleep(5.0)
        a.is_idle = seed % 3 == 2
        service.cut.update(a.machines + ["cpu0"] * (seed % 4 >= 2))
        service.sleep(RECLAIM + 1)
        b = service.start_job("b")
        service.until(lambda: all(worker.exit for worker in b.workers) or list_states(service))
        assert all(isinstance(worker.exit, Refused) for worker in b.workers)
        service.heal(within=1.0)
        a.is_idle = False
        a.train()
        a.finish()


def return_too_late(seed):
    with run_shared(seed, jobs=seed % 2, reclaim_after=RECLAIM) as service:
        a = start_slow_job(service, is_patient=True)
        service.cut.update(a.machines)
        for worker in a.workers:
            worker.session.io_thread.pause(RECLAIM + 12)
        b = start_slow_job(service, "a" if seed % 3 else "b", place="b")
        if seed % 4 < 2:
            service.coordinator.close_cut_links()
        service.heal(within=1.0)
        service.until(lambda: all(worker.exit for worker in a.workers))
        for worker in a.workers:
            assert isinstance(worker.exit, GradsumError)
            assert "job 'a' was ended to make way for another" in worker.exit.message
        b.train()
        b.finish()


CASES = [
    cut_off_the_coordinator,
    lose_all_members,
    reclaim_the_place,
    reclaim_the_name,
    reclaim_the_servers,
    reclaim_a_service_without_servers,
    keep_a_job_that_a_server_hears,
    return_too_late,
]


@pytest.mark.parametrize("case", [cut_off_the_coordinator, reclaim_the_servers, return_too_late])
def test_only_a_job_that_is_gone_ends(case):
    case(1)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(24))
@pytest.mark.parametrize("case", CASES)
def test_only_a_job_that_is_gone_ends_with_any_seed(case, seed):
    case(seed)


def end_gap_without_grace(watch, seconds):
    watch._gap_began = None


BUGS = {
    "no doubt": (cut_off_the_coordinator, CutOffWatch, "excuses", lambda *_: False),
    "no grace": (cut_off_the_coordinator, CutOffWatch, "_end_gap", end_gap_without_grace),
    "endless doubt": (lose_all_members, CutOffWatch, "_end_gap", lambda *_: None),
    "never due": (reclaim_the_place, SilentJob, "is_due", lambda self: False),
    "no holders": (reclaim_the_servers, service_core, "list_server_holders", lambda *_: []),
    "no report": (keep_a_job_that_a_server_hears, silent_job, "_read_silence", lambda _: 1e9),
    "no partition": (keep_a_job_that_a_server_hears, SilentJob, "_find_doubt", lambda self: ""),
    "no memory": (return_too_late, ReclaimedWorkers, "add", lambda *_: None),
}


QUICK = ("no doubt", "no report")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in BUGS]
)
def test_seeds_find_a_planted_bug(monkeypatch, name):
    case, owner, attribute, bug = BUGS[name]
    monkeypatch.setattr(owner, attribute, bug)
    with pytest.raises((AssertionError, Hang)):
        for seed in range(4):
            case(seed)
