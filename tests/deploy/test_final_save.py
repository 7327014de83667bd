"""The exit codes and files of real launchers whose job finishes without its first leader."""

import sys
from pathlib import Path

import pytest

from gradsum.proto.transport.ports import find_lasting_port
from tests.support.daemons import Daemons

WORKER = "--", sys.executable, str(Path(__file__).with_name("export_worker.py"))
LIMIT = 180
SETTINGS = {"GRADSUM_HEARTBEAT": "0.2", "GRADSUM_SUSPECT": "2", "GRADSUM_LEASE": "6"}
CASES = [
    ("--failover", "raise", 1),
    ("--failover", "takeover", 0),
    ("--failover", "early", 0),
    ("--coordinator", "kill", 137),
    ("--coordinator", "143", 143),
    ("--coordinator", "skipped", 1),
    ("--coordinator", "takeover", 0),
    ("--coordinator", "early", 0),
    ("--coordinator", "last", 0),
]


@pytest.fixture
def job(tmp_path):
    job = Daemons(tmp_path, PYTHONPATH=str(Path(__file__).parents[2]), **SETTINGS)
    yield job
    job.kill()


def list_files(job):
    return sorted(path.stem for path in job.folder.glob("*.mark"))


@pytest.mark.long
@pytest.mark.parametrize(("flag", "how", "code"), CASES)
def test_the_leaders_failure_stands_unless_another_machine_takes_over(job, flag, how, code):
    listed = [f"127.0.0.1:{find_lasting_port()}" for _ in range(2 if flag == "--failover" else 1)]
    words = f"launch --serve --job=j {flag} {','.join(listed)} --nnodes=2 --min-workers=1"
    words += " --node-rank=N --finished-file=finishedN.mark --saved-file=savedN.mark"
    words += f" --max-restarts={0 if code else 2}"
    first, second = (job.gradsum(*words.replace("N", n).split(), *WORKER, how) for n in "01")
    assert (first.wait(LIMIT), second.wait(LIMIT)) == (code, code), first.tail + second.tail
    assert list_files(job) == ([] if code else ["finished0", "finished1", "saved1"])
    assert (f"checkpoint is in {job.folder}/checkpoint (step 20)" in first.err) == bool(code)


def test_another_worker_of_the_machine_does_not_hide_the_leaders_failure(job):
    words = "launch --standalone --nproc-per-node=2 --min-workers=1 --unsaved-exit-code=73"
    words += " --finished-file=finished.mark --saved-file=saved.mark"
    launcher = job.gradsum(*words.split(), *WORKER, "skipped", "single")
    assert launcher.wait(LIMIT) == 73 and not list_files(job), launcher.tail
    assert f"checkpoint is in {job.folder}/checkpoint (step 20)" in launcher.err


BREAK = """
import os, sys, time, torch, gradsum
gradsum.init()
for step in gradsum.State().steps(9):
    if step == 2 and gradsum.rank() == 0 and sys.argv[1] == "before":
        os._exit(7)
    gradsum.push_pull(torch.ones(1), name="loss")
    while step == 2 and gradsum.rank() == 1 and gradsum.size() == 2:
        open("summed", "w").close()
        time.sleep(0.01)
    if step == 2:
        break
while gradsum.rank() == 0 and not os.path.exists("summed"):
    time.sleep(0.01)
assert gradsum.rank() == 1
"""


@pytest.mark.parametrize(("lost", "code", "files"), [("before", 0, ["saved"]), ("after", 1, [])])
def test_a_break_takes_over_only_from_a_leader_that_missed_the_last_sum(job, lost, code, files):
    words = "launch --standalone --nproc-per-node=2 --min-workers=1 --saved-file=saved.mark --"
    launcher = job.gradsum(*words.split(), sys.executable, "-c", BREAK, lost)
    assert (launcher.wait(LIMIT), list_files(job)) == (code, files), launcher.tail


LOSE_LEADER = """
import os, gradsum
from tests.support.polling import until
gradsum.init()
state = gradsum.State()
def lose_leader():
    if gradsum.rank() == 0:
        until(lambda: os.path.exists("asked"), 120, "the other rank has asked")
        os._exit(7)
    open("asked", "w").close()
    until(lambda: gradsum.size() == 1, 120, "the leader is lost")
"""
EARLY_STOP = """
for step in state.steps(9):
    gradsum.is_leader()
    gradsum.barrier()
    break
lose_leader()
"""
LIMITED_BATCHES = """
import torch
sampler = gradsum.ElasticSampler(range(8))
state = gradsum.State(sampler=sampler)
for batch in state.batches(torch.utils.data.DataLoader(range(8), sampler=sampler)):
    gradsum.is_leader()
    gradsum.barrier()
    break
lose_leader()
"""
STORED_ANSWER = """
for step in state.steps(2):
    gradsum.barrier()
saves = gradsum.is_leader()
gradsum.barrier()
lose_leader()
"""
LAST_STEP = """
for step in state.steps(3):
    gradsum.barrier()
    if step == {}:
        gradsum.is_leader()
    if step == 2:
        lose_leader()
"""


def lose_leader(job, loop, *flags):
    """Run a loop whose leader is lost, and then the leader's last task."""
    words = "launch --standalone --nproc-per-node=2 --min-workers=1 --finished-file=finished.mark"
    script = LOSE_LEADER + loop + 'if gradsum.is_leader(): open("task.mark", "w").close()'
    return job.gradsum(*words.split(), *flags, "--", sys.executable, "-c", script)


@pytest.mark.parametrize("loop", [EARLY_STOP, LIMITED_BATCHES], ids=["steps", "batches"])
def test_a_successor_leads_after_a_break_but_its_save_proves_nothing(job, loop):
    launcher = lose_leader(job, loop)
    assert (launcher.wait(LIMIT), list_files(job)) == (7, ["task"]), launcher.tail
    assert "the final model may be missing" in launcher.err


def test_no_option_reports_a_failed_save_as_a_success(job):
    launcher = lose_leader(job, EARLY_STOP, "--unsaved-exit-code=0")
    assert (launcher.wait(LIMIT), list_files(job)) == (2, []), launcher.tail
    assert "remove the option" in launcher.err


def test_a_barrier_does_not_show_that_the_leader_has_saved(job):
    launcher = lose_leader(job, STORED_ANSWER)
    assert (launcher.wait(LIMIT), list_files(job)) == (7, ["task"]), launcher.tail


@pytest.mark.parametrize(("asks_at", "warns"), [(1, False), (2, True)])
def test_a_successor_warns_if_it_has_skipped_the_leaders_work_of_the_last_step(job, asks_at, warns):
    launcher = lose_leader(job, LAST_STEP.format(asks_at))
    assert (launcher.wait(LIMIT), list_files(job)) == (0, ["finished", "task"]), launcher.tail
    assert ("it may be missing" in launcher.err) == warns
