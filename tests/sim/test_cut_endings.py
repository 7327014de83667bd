"""A job that finishes while its coordinator is cut off is done, and does not hang (E17b)."""

import pytest

from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from tests.sim.shared import run_shared

REQUEST_TIMEOUT = 60.0


def train_to_the_end_in_a_cut(service, *, lingers):
    job = service.start_job("a")
    job.train()
    service.sleep(6.0)
    job.lingers = lingers
    service.cut.update([*job.machines, "cpu0"])
    job.end_training()
    return job


def finish_in_a_cut(seed):
    with run_shared(seed, jobs=seed % 2 * 3, machine="c", min_workers=seed // 2 % 2) as service:
        job = train_to_the_end_in_a_cut(service, lingers=seed % 3 == 0)
        service.sleep(12.0)
        if seed % 5:
            service.coordinator.close_cut_links()
        service.sleep(service.rng.random() * 35)
        service.heal(within=3.0)
        service.sleep(15.0)
        job.finish()


@pytest.mark.parametrize("seeds", [(1, 3), pytest.param(range(24), marks=pytest.mark.long)])
def test_e17b_ranks_that_finish_in_a_cut_are_not_lost(seeds):
    for seed in seeds:
        finish_in_a_cut(seed)


@pytest.mark.parametrize(("has_exited", "limit"), [(False, REQUEST_TIMEOUT), (True, 10.0)])
def test_e17b_a_finished_rank_does_not_wait_long_for_a_lost_coordinator(has_exited, limit):
    with run_shared(0, jobs=0, machine="c") as service:
        job = train_to_the_end_in_a_cut(service, lingers=False)
        for worker in job.workers:
            worker.session.protocol.has_exited = has_exited
        service.sleep(limit + 3.0)
        assert [worker.exit for worker in job.workers] == ["done", "done"]


def test_seeds_find_a_rank_that_does_not_wait(monkeypatch):
    monkeypatch.setattr(WorkerProtocol, "is_awaited", lambda *_: False)
    with pytest.raises(AssertionError):
        finish_in_a_cut(1)
