"""A loop with ``autosave`` stays in its run and destroys no work, with real launchers."""

import re
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

import gradsum
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.system.run_notes import RunNotes
from tests.e2e.nodes import LIMIT, NodeJob
from tests.nodes.survivors import kill_victim, list_disk, run_job
from tests.support.polling import until

LONG = pytest.mark.long
WORKER = Path(__file__).with_name("runs_worker.py")
ALL_VALIDATED = [4, 9]
OTHER_STEPS = 90_000


def run_other_experiment(directory):
    """Finish a model of another shape at a late step, and return the step that it has resumed."""
    gradsum.init()
    try:
        state = gradsum.State(model=torch.nn.Linear(3, 3), step=OTHER_STEPS - 2)
        state.autosave(directory, every=1)
        first = state.step
        list(state.steps(OTHER_STEPS))
        return first
    finally:
        gradsum.shutdown()


def fail_at(folder, stop, disks="ab", kind="ddp", size=1, **env):
    first = {"VICTIM": "1"}
    with run_job(folder, kind, size, disks, 2, first, WORKER, STOP=stop, **env) as job:
        kill_victim(job)
        assert job.launchers[1].wait(LIMIT), job.describe()


def finish(folder, disks="ab", kind="ddp", size=1, **env):
    """Run the command again, and return its first step, its validations and its log."""
    with run_job(folder, kind, size, disks, len(disks), worker=WORKER, **env) as job:
        assert not any(each.wait(LIMIT) for each in job.launchers), job.describe()
        end = job.read(event="end")[-1]
        return end["first"], end["validated"], "".join(each.err for each in job.launchers)


@contextmanager
def open_job(folder, words, **env):
    job = NodeJob(folder, [WORKER, *words.split()], 2, 1, **env)
    job.describe = lambda: "\n".join(each.tail for each in job.launchers)
    try:
        yield job
    finally:
        job.kill()


@pytest.fixture(scope="module")
def failed_validation(tmp_path_factory):
    """Disk a has the regular step 8, and disk b has step 10 without its validation."""
    fail_at(folder := tmp_path_factory.mktemp("failed"), "validation 9")
    assert list_disk(folder / "b") == ["gradsum-step-10-epoch-1"]
    return folder


@pytest.fixture
def failed(failed_validation, tmp_path):
    for disk in "ab":
        shutil.copytree(failed_validation / disk, tmp_path / disk)
    return tmp_path


def test_an_unfinished_save_is_kept_for_the_checkpoint_of_another_disk(failed):
    first, validated, log = finish(failed, "ba")
    assert (first, validated) == (8, ALL_VALIDATED)
    assert f"going back to step 8 in {failed / 'a'}" in log
    kept = re.search(r"state\.autosave\('(.*)'\)", log)[1]
    first, validated, log = finish(failed, [kept], GRADSUM_STRICT="1")
    assert (first, validated) == (10, [4])
    assert "step 9 counts as complete" in log


def test_a_failover_resumes_an_unfinished_save_with_a_warning(failed):
    first, validated, log = finish(failed, GRADSUM_STRICT="1", **{FAILOVER_VARIABLE: "1"})
    assert (first, validated) == (10, [4])
    assert log.count("step 9 counts as complete") == 1
    assert f"the regular checkpoint instead, step 8 in {failed / 'a'}" in log


@LONG
@pytest.mark.parametrize(
    ("stop", "disks", "kind", "size", "step"),
    [("epoch 0", "ab", "ddp", 1, 4), ("validation 9", "ss", "fsdp", 2, 8)],
)
def test_other_unfinished_saves_are_kept(tmp_path, stop, disks, kind, size, step):
    fail_at(tmp_path, stop, disks, kind, size)
    assert finish(tmp_path, disks, kind, size)[:2] == (step, ALL_VALIDATED)
    [kept] = (tmp_path / disks[1]).glob("_kept-*")
    assert len(list_disk(kept)) == 1


@LONG
def test_survivors_save_nothing_if_that_is_turned_off(tmp_path):
    fail_at(tmp_path, "step 6", GRADSUM_SURVIVOR_SAVES="0")
    assert list_disk(tmp_path / "b") == []
    assert finish(tmp_path)[:2] == (4, ALL_VALIDATED)


@LONG
def test_a_node_saves_if_a_call_in_its_step_finds_the_coordinator_gone(tmp_path):
    with run_job(tmp_path, "ddp waits", 1, "a", worker=WORKER, GRADSUM_REQUEST_TIMEOUT="4") as job:
        job.wait_for(event="waiting")
        job.coordinator.kill()
        (tmp_path / "continue").touch()
        assert job.launchers[0].wait(LIMIT) == 3, job.describe()
        assert list_disk(tmp_path / "a") == ["gradsum-step-7-epoch-0"], job.describe()


def start_restarting(job, command):
    words = ["--standalone", "--nproc-per-node=2", "--max-restarts=2"]
    words += ["--min-workers=2", "--", sys.executable] if command == "launch" else []
    job.launchers.append(job.gradsum(command, *words, *job.script))
    until(lambda: len(job.read(event="stopped")) == 2, LIMIT, job.describe)
    return job.launchers[0]


@pytest.mark.parametrize(
    ("command", "kind"),
    [
        ("launch", "single"),
        pytest.param("launch", "fsdp", marks=LONG),
        pytest.param("run", "single", marks=LONG),
    ],
)
def test_a_restart_resumes_the_scripts_own_save_and_no_other_run(tmp_path, command, kind):
    with open_job(tmp_path, f"{kind} saves twice", DISK="a", CRASH="step 10") as job:
        launcher = start_restarting(job, command)
        run_other_experiment(tmp_path / f"a/gradsum-step-{OTHER_STEPS}-epoch-0")
        (tmp_path / "crash").touch()
        assert launcher.wait(LIMIT) == 0, job.describe()
        ends = job.read(event="end", disk="a")
        assert [(end["first"], end["validated"]) for end in ends] == [(9, ALL_VALIDATED)] * 2
        assert "no step is left" not in launcher.err
    assert list(tmp_path.glob("*/_kept-*")) == [tmp_path / "a/_kept-1"]
    assert run_other_experiment(tmp_path / "a/_kept-1") == OTHER_STEPS


def test_a_survivor_resumes_its_own_copy_of_the_step_of_0_5_that_the_run_began_from(tmp_path):
    RunNotes.create([str(tmp_path / f"{disk}.notes") for disk in "ab"])
    assert finish(tmp_path, "ab", "ddp unstamped")[0] == 0
    for disks in "ab", "b":
        assert finish(tmp_path, disks, "ddp noted")[:2] == (None, ALL_VALIDATED)  # no step is left


def test_joiners_keep_what_they_bring_from_another_run(tmp_path):
    run_other_experiment(tmp_path / "b")
    (tmp_path / "b/gradsum-step-1-epoch-0").mkdir()  # a damaged one
    with open_job(tmp_path, "ddp endless", GRADSUM_STRICT="1") as job:
        job.start(1, 1, None, "--min-workers=1", "--max-workers=3")
        first = job.launch(DISK="a")
        job.wait_for(step=9)
        job.launch("--join", DISK="b")
        job.wait_for(disk="b")
        (tmp_path / "shared").symlink_to("a")
        job.launch("--join", DISK="shared")
        job.wait_for(disk="shared")
        first.terminate()
        until((tmp_path / "b/.metadata.previous").exists, LIMIT, job.describe)
        assert f"checkpoints of another run, up to step {OTHER_STEPS}" in first.err
    assert not list(tmp_path.glob("a/_kept-*"))
    assert run_other_experiment(tmp_path / "b/_kept-1") == OTHER_STEPS


@LONG
@pytest.mark.parametrize("is_strict", [False, True])
def test_strict_ends_a_job_that_has_begun_without_the_machine_with_its_work(tmp_path, is_strict):
    run_other_experiment(tmp_path / "a")
    files = set((tmp_path / "a").iterdir())
    with open_job(tmp_path, "ddp endless", GRADSUM_STRICT=str(int(is_strict))) as job:
        job.start(2, 1, None, "--min-workers=1", "--start-timeout=10")
        job.launch("--nnodes=2", "--node-rank=1", DISK="b")
        job.wait_for(step=1)
        late = job.launch("--nnodes=2", "--node-rank=0", DISK="a")
        if is_strict:
            assert all(each.wait(LIMIT) for each in job.launchers), job.describe()
            assert "the job has begun at step 0 without" in late.err
            assert set((tmp_path / "a").iterdir()) == files
            return
        until(lambda: "saved step" in late.err, LIMIT, job.describe)
    assert run_other_experiment(tmp_path / "a/_kept-1") == OTHER_STEPS
