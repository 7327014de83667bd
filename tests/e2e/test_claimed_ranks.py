"""A worker for which a job has no place raises ``Refused``, also while a member is silent."""

import os
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest

from gradsum.deploy.service.queries import ask
from tests.support.daemons import START, Daemons
from tests.support.held_port import held_port
from tests.support.polling import until

pytestmark = pytest.mark.long

WORKER = Path(__file__).with_name("claiming_worker.py")
SIZES = "--workers", "2", "--servers", "1"


class Job(Daemons):
    """The members a and b, and the newcomer c. Each joins only after ``release``."""

    def prepare(self, *options, bind="127.0.0.1:0", **of_newcomer):
        self.start_coordinator(*SIZES, *options, bind=bind)
        self.add_server()
        self.a = self._spawn_worker("a", RANK="0", WORLD_SIZE="2")
        self.b = self._spawn_worker("b", RANK="1", WORLD_SIZE="2")
        self.c = self._spawn_worker("c", **of_newcomer)
        self.wait_for_files("a.ready", "b.ready", "c.ready")

    def _spawn_worker(self, name, **variables):
        words = [sys.executable, str(WORKER), name]
        return self.spawn(words, GRADSUM_COORDINATOR=self.address, **variables)

    def wait_for_files(self, *names):
        until(lambda: all((self.folder / name).exists() for name in names), START, f"{names} exist")

    def release(self, name):
        (self.folder / f"{name}.go").touch()

    def train(self):
        self.release("a")
        self.release("b")
        self.wait_for_files("a.trains", "b.trains")

    def assert_newcomer_is_refused(self):
        self.release("c")
        assert self.c.wait() == 1
        assert "raised Refused" in self.c.err, self.c.tail

    def finish(self, *workers):
        (self.folder / "end").touch()
        for worker in workers:
            assert worker.wait() == 0, worker.tail


@pytest.fixture
def job(tmp_path):
    with closing(Job(tmp_path)) as job:
        yield job


def test_a_surplus_worker_with_a_short_start_timeout_while_a_member_pauses(job):
    job.prepare("--min-workers", "1", "--lease", "120", GRADSUM_START_TIMEOUT="1")
    job.train()
    os.kill(job.b.pid, signal.SIGSTOP)
    job.assert_newcomer_is_refused()
    os.kill(job.b.pid, signal.SIGCONT)
    job.finish(job.a, job.b)


def test_a_duplicate_with_a_short_connect_timeout_while_another_rank_holds_the_gil(job):
    options = "--min-workers", "1", "--suspect", "6", "--lease", "30"
    job.prepare(*options, RANK="0", WORLD_SIZE="2", GRADSUM_CONNECT_TIMEOUT="1.7")
    job.train()
    (job.folder / "b.hold").touch()
    job.wait_for_files("b.holds")
    job.assert_newcomer_is_refused()
    job.finish(job.a, job.b)


def test_a_duplicate_while_the_job_loses_a_rank_that_it_needs(job):
    job.prepare(
        "--min-workers", "2", "--start-timeout", "8", "--lease", "6", RANK="0", WORLD_SIZE="2"
    )
    job.train()
    os.kill(job.b.pid, signal.SIGSTOP)
    job.assert_newcomer_is_refused()
    assert job.a.wait() == 1
    assert "raised PeerLost" in job.a.err, job.a.tail
    job.b.kill_group()


def test_a_duplicate_of_a_rank_that_pauses_before_the_job_starts(job):
    job.prepare("--min-workers", "1", "--lease", "120", RANK="0", WORLD_SIZE="2")
    job.release("a")
    until(lambda: ask(job.address, START)["members"], START, "rank 0 has registered")
    os.kill(job.a.pid, signal.SIGSTOP)
    job.assert_newcomer_is_refused()
    os.kill(job.a.pid, signal.SIGCONT)
    job.train()
    job.finish(job.a, job.b)


def test_a_duplicate_after_another_rank_has_died_with_the_coordinator(job):
    options = "--min-workers", "1", "--journal", "journal", "--lease", "15"

    def has_rank_0_returned():
        members = ask(job.address, START)["members"]
        return any(member["rank"] == 0 and member["connected"] for member in members)

    with held_port() as port:
        job.prepare(*options, bind=f"127.0.0.1:{port}", RANK="0", WORLD_SIZE="2")
        job.train()
        for process in (job.coordinator, job.b):
            process.kill_group()
            process.wait()
        job.start_coordinator(*SIZES, *options, bind=job.address)
        until(has_rank_0_returned, START, "rank 0 has returned")
        job.assert_newcomer_is_refused()
        job.finish(job.a)
