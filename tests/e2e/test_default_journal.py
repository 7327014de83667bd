"""Real coordinators that are restarted without ``--journal``."""

import os
import signal
from functools import partial

import numpy as np
import pytest

from tests.e2e.plain_worker import expected, members, mine, outcomes
from tests.support.daemons import QUICK, START, Daemons
from tests.support.polling import until


@pytest.fixture
def daemons(tmp_path):
    service = Daemons(tmp_path, XDG_STATE_HOME=str(tmp_path / "state"), **QUICK)
    yield service
    service.kill()


def list_journals(daemons):
    return list(daemons.folder.glob("state/gradsum/journals/*"))


def require_sums(job, name):
    work = [partial(plain.total, name, mine(rank, 1)) for rank, plain in enumerate(job)]
    assert all(np.array_equal(got, expected(2, 1)) for got in outcomes(*work))


@pytest.mark.parametrize("size", ["--workers=2", pytest.param("--jobs=2", marks=pytest.mark.long)])
def test_a_job_outlasts_each_kind_of_restart(daemons, unused_address, size):
    start = partial(daemons.start_coordinator, size, "--servers=1", bind=unused_address)
    start()
    daemons.gradsum("server", "--coordinator", unused_address)
    with members([daemons.settings(rank, 2, job="a") for rank in (0, 1)]) as job:
        require_sums(job, "first")
        for number, code in (signal.SIGTERM, 0), (signal.SIGHUP, 0), (signal.SIGKILL, -9):
            os.kill(daemons.coordinator.pid, number)
            assert daemons.coordinator.wait(START) == code
            if number == signal.SIGKILL:  # after a reboot, the journal is that of another place
                (file,) = list_journals(daemons)
                file.rename(file.with_stem(file.stem[:-16] + "0" * 16))
            start()
            require_sums(job, number.name)
    until(lambda: not list_journals(daemons), START, "the finished job's journal is gone")


@pytest.mark.parametrize("size", ["--workers=2", pytest.param("--jobs=2", marks=pytest.mark.long)])
def test_a_job_outlasts_a_restart_without_the_options(daemons, unused_address, size):
    daemons.start_coordinator(size, "--servers=1", bind=unused_address)
    daemons.gradsum("server", "--coordinator", unused_address)
    with members([daemons.settings(rank, 2, job="a") for rank in (0, 1)]) as job:
        require_sums(job, "first")
        daemons.coordinator.terminate()
        assert daemons.coordinator.wait(START) == 0
        daemons.start_coordinator(bind=unused_address)
        require_sums(job, "second")
    with members([daemons.settings(0, 1, job="b")]) as (next_job,):
        assert np.array_equal(next_job.total("third", mine(0, 1)), expected(1, 1))
    until(lambda: not list_journals(daemons), START, "the finished jobs' journals are gone")


@pytest.mark.long
@pytest.mark.parametrize("options", [["--workers=2", "--once"], ["--jobs=1"]])
def test_a_job_that_died_with_its_service_can_be_submitted_again(daemons, unused_address, options):
    start = partial(daemons.start_coordinator, *options, "--servers=1", bind=unused_address)
    start()
    server = daemons.gradsum("server", "--coordinator", unused_address)
    old = [daemons.worker(rank, 2, "forever:silence", GRADSUM_JOB="a") for rank in (0, 1)]
    daemons.coordinator.wait_for_log("plan version 1 is active", START)
    for process in daemons.coordinator, server, *old:
        process.kill_group()
        process.wait(START)
    start()
    daemons.gradsum("server", "--coordinator", unused_address)
    with members([daemons.settings(rank, 2, job="a") for rank in (0, 1)]) as job:
        require_sums(job, "again")
    assert "job 'a' is resumed" in daemons.coordinator.err
    if "--once" in options:
        assert daemons.coordinator.wait(START) == 0


def test_a_coordinator_starts_without_a_state_directory(daemons, unused_address):
    sizes = "--workers=2", "--servers=1"
    daemons.start_coordinator(*sizes, bind=unused_address, XDG_STATE_HOME="", HOME="")
    daemons.coordinator.terminate()
    assert daemons.coordinator.wait(START) == 0
    assert daemons.coordinator.err.count("continues without a journal") == 1
