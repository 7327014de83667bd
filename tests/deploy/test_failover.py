"""Launchers with ``--failover`` on one address with several ports, and workers without torch."""

import json
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from gradsum.deploy.failover.text import describe_options
from gradsum.proto.transport.ports import find_lasting_port
from tests.support.daemons import QUICK, Daemons
from tests.support.polling import until
from tests.support.processes import LIMIT

WORKER = Path(__file__).with_name("barrier_worker.py")
long = pytest.mark.long


class Job(Daemons):
    def __init__(self, folder):
        super().__init__(folder, **QUICK)
        self.listed = [f"127.0.0.1:{find_lasting_port()}" for _ in range(2)]

    def launch(self, rank, *options, failover=True):
        where = ("--failover", ",".join(self.listed)) if failover else ()
        place = ("--join",) if rank is None else ("--nnodes=2", f"--node-rank={rank}")
        words = ("launch", "--serve", "--job=j", *where, *place, *options)
        return self.gradsum(*words, "--", sys.executable, str(WORKER))

    def start_all(self, *options, **more):
        launchers = [self.launch(rank, *options, **more) for rank in range(2)]
        for launcher in launchers:
            wait_for_output(launcher, f"running 0 with 2 of 2 at {self.listed[0]}")
        return launchers

    def ask(self, *words):
        command = self.gradsum(*words, "--coordinator", self.listed[1])
        assert command.wait() == 0, command.tail
        return command.out


def wait_for_output(launcher, text):
    until(lambda: text in launcher.out, LIMIT, lambda: f"{text}: {launcher.tail}")


@pytest.fixture
def job(tmp_path):
    job = Job(tmp_path)
    yield job
    job.kill()


def test_a_failure_of_the_script_counts_only_on_its_own_machine(job):
    first, second = job.start_all("--min-workers=2", "--max-restarts=1")
    assert json.loads(job.ask("status", "--json"))["state"] == "running"  # from the standby
    (job.folder / "fail-0").write_text("UsageError")
    assert first.wait() == 1 and first.out.count("running") == 2, first.tail
    (job.folder / "fail-0").unlink()
    (job.folder / "hold-0").touch()
    replacement = job.launch(None)
    wait_for_output(replacement, "start 0")
    (job.folder / "hold-0").unlink()
    wait_for_output(replacement, "running 0 with 2 of 2")
    job.ask("stop", "j")
    assert (second.wait(), replacement.wait()) == (1, 1)
    assert second.out.count("running") == 3 and replacement.out.count("start") == 1


def test_a_replacement_does_not_start_a_job_that_has_finished(job):
    first, second = job.start_all("--min-workers=1")
    first.kill()
    wait_for_output(second, f"running 1 with 1 of 2 at {job.listed[1]}")
    (job.folder / "hold-0").touch()
    replacement = job.launch(0, "--min-workers=1")
    wait_for_output(replacement, "start 0")
    (job.folder / "finish").touch()
    assert (second.wait(), replacement.wait()) == (0, 0), replacement.tail
    assert "has finished" in replacement.err and "running" not in replacement.out


@long
def test_a_site_restarts_from_preloaded_workers_after_sigterm(job):
    first, second = job.start_all("--min-workers=1", "--site=east", "--preload=json", "--grace=1")
    first.terminate()
    wait_for_output(second, f"running 1 with 1 of 2 at {job.listed[1]}")
    assert len(json.loads(job.ask("status", "--json"))["relays"]) == 1
    (job.folder / "finish").touch()
    assert (first.wait(), second.wait()) == (128 + signal.SIGTERM, 0), second.tail


@long
def test_the_same_command_runs_again_right_after_it_has_finished(job):
    first, second = job.start_all("--min-workers=1")
    first.send_signal(signal.SIGSTOP)  # the launcher, which so outlasts the other
    (job.folder / "finish").touch()
    assert second.wait() == 0
    again = job.launch(1, "--min-workers=1")
    wait_for_output(again, "start 0")
    first.send_signal(signal.SIGCONT)
    assert first.wait() == 0
    assert (job.launch(0, "--min-workers=1").wait(), again.wait()) == (0, 0), again.tail
    assert "with 2 of 2" in again.out


@long
def test_restarts_end_if_no_machine_has_any_trouble(job):
    launcher = job.launch(0, "--min-workers=1", "--nnodes=1")
    (job.folder / "fail-0").write_text("PeerLost")
    assert launcher.wait() == 4 and launcher.out.count("running") <= 5, launcher.tail


@long
def test_survivors_wait_for_replacements_only_until_the_start_timeout(job):
    first, second = job.start_all("--min-workers=2", "--start-timeout=8")
    first.send_signal(signal.SIGKILL)
    assert second.wait() == 1 and "waiting for new machines" in second.err, second.tail


@long
def test_a_coordinator_without_failover_is_not_passed_over_at_the_start(job):
    job.launch(0, "--min-workers=1", "--coordinator", job.listed[0], failover=False)
    second = job.launch(1, "--min-workers=1", "--lease=60")
    assert second.wait() == 2 and "started without --failover" in second.err, second.tail


def test_without_failover_the_job_ends_and_says_how_to_resume(job):
    options = "--min-workers=1", "--request-timeout=3", "--coordinator", job.listed[0]
    first, second = job.start_all(*options, failover=False)
    first.kill()
    assert second.wait() == 3 and "to resume from the newest save" in second.err, second.tail


def test_the_status_names_a_failover_and_counts_the_workers_that_are_there(job):
    first, second = job.start_all("--min-workers=1")
    (job.folder / "hold-1").touch()
    first.kill()
    wait_for_output(second, "start 1")
    text = f"failover in progress: job 'j' has lost its coordinator at {job.listed[0]}"
    assert text in job.ask("status", "--job=j")
    (job.folder / "hold-1").unlink()
    wait_for_output(second, "running 1")
    status = job.ask("status")
    assert "1 of 2 workers" in status and "failover" not in status


@pytest.mark.parametrize(
    ("sizes", "can_split"),
    [((24, 16, 0), False), ((3, 2, 3), False), ((2, 1, 0), True), ((3, 2, 4), True), (None, True)],
)
def test_only_a_job_that_can_split_is_told_so(sizes, can_split):
    report = SimpleNamespace(machines=("a:7700", "b:7700"), sizes=sizes)
    assert ("two jobs" in describe_options(report, is_listed=True, obstacle="")) == can_split
