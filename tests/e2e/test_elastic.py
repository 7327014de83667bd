"""Jobs that go on without members, as real processes under the launcher."""

from __future__ import annotations

import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.support.daemons import Daemons
from tests.support.launch import results, run
from tests.support.polling import until

WORKER = str(Path(__file__).with_name("elastic_worker.py"))
STEPS = 150


def launch(
    workers: int, least: int, *script: object, **env: str
) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--servers", "2"]
    words += ["--nproc-per-node", str(workers)]
    words += ["--min-workers", str(least)] if least else []
    return run([*words, "--", sys.executable, *map(str, script)], **env)


@pytest.mark.long  # the next one and the last but two lose workers in these ways, too
@pytest.mark.parametrize("how", ["kill", "raise", "term"])
def test_e2_survivors_go_on_within_three_seconds_with_equal_weights(how: str) -> None:
    done = launch(3, 2, WORKER, STEPS, 1, how, 40)
    assert done.returncode == 0, done.stdout + done.stderr
    found = results(done.stdout)
    assert sorted(each["rank"] for each in found) == [0, 2], done.stdout + done.stderr
    assert {each["steps"] for each in found} == {STEPS}
    assert {each["size"] for each in found} == {2}
    assert len({each["digest"] for each in found}) == 1
    assert max(each["longest"] for each in found) < 3.0
    lost = "rank 1" in done.stderr and "the job continues without it" in done.stderr
    assert lost is (how != "term"), done.stderr


@pytest.mark.long
@pytest.mark.parametrize("victims", [(1,), (0,)], ids=["other", "lowest"])
def test_e1_a_worker_that_starts_again_comes_with_the_state_of_the_others(
    victims: tuple[int, ...],
) -> None:
    """Weights, optimizer and values are the same bits on all ranks at the end, and what was counted
    shows that it took part: 3 ranks before and after, 2 in between."""
    script = str(Path(__file__).with_name("state_worker.py"))
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--servers", "2"]
    words += ["--nproc-per-node", "3", "--min-workers", "2", "--max-restarts", "1"]
    done = run([*words, "--", sys.executable, script, "600", "40", *map(str, victims)])
    assert done.returncode == 0, done.stdout + done.stderr
    found = results(done.stdout)
    assert sorted(each["rank"] for each in found) == [0, 1, 2], done.stdout + done.stderr
    assert {each["steps"] for each in found} == {600}
    (seen,) = {each["seen"] for each in found}
    (began,) = (each["began"] for each in found if each["rank"] in victims)
    alone = began - 40
    assert 0 < alone < 560
    assert 3 * 600 - alone - 3 <= seen <= 3 * 600 - alone + 3, "ranks that were counted"
    assert len({each["digest"] for each in found}) == 1
    assert f"rank {victims[0]} was killed by SIGKILL" in done.stderr
    assert "starting it again" in done.stderr


@pytest.mark.long
def test_a_worker_joins_a_job_whose_ranks_train_alone() -> None:
    """It gets the outer parameters and the outer optimizer's state: all end with the same."""
    script = str(Path(__file__).with_name("local_steps_worker.py"))
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--nproc-per-node", "3"]
    words += ["--min-workers", "2", "--max-restarts", "1"]
    done = run([*words, "--", sys.executable, script, "500", "40", "1"])
    assert done.returncode == 0, done.stdout + done.stderr
    found = results(done.stdout)
    assert sorted(each["rank"] for each in found) == [0, 1, 2], done.stdout + done.stderr
    assert {each["steps"] for each in found} == {500}
    assert 40 < next(each["began"] for each in found if each["rank"] == 1) < 500
    first = found[0]
    for each in found[1:]:
        assert (each["weights"], each["momentum"]) == (first["weights"], first["momentum"])


def trained(seconds: float, every: float, folder: Path) -> dict[str, Any]:
    """Three ranks train for so long; one of them dies every so often and comes back."""
    script = str(Path(__file__).with_name("churn_worker.py"))
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--nproc-per-node", "3"]
    words += ["--min-workers", "2", "--max-restarts", "100", "--", sys.executable, script]
    root = str(Path(__file__).parents[2])
    words += [str(time.time() + seconds), str(every), str(folder)]
    done = run(words, seconds + 240, PYTHONPATH=root)
    assert done.returncode == 0, done.stdout + done.stderr
    (found,) = results(done.stdout)
    found["deaths"] = done.stderr.count("was killed by SIGKILL")
    return found


@pytest.mark.long
def test_a_worker_that_dies_every_15_seconds_costs_the_others_no_step(tmp_path: Path) -> None:
    calm, wild = trained(120, 0, tmp_path), trained(120, 15, tmp_path)
    assert wild["deaths"] >= 4
    assert min(calm["accuracy"], wild["accuracy"]) > 0.95
    assert wild["passes"] == wild["steps"], "rank 0 was restarted, or repeated a step"


EPOCHS = str(Path(__file__).with_name("epochs_worker.py"))


class Account:
    """What the ranks of epochs_worker have printed: who was there at the end, and how many samples
    were trained once too seldom or once more than there were epochs."""

    def __init__(self, output: str) -> None:
        found = results(output)
        self.ends = {each["rank"]: each for each in found if "digest" in each}
        assert len({each["digest"] for each in self.ends.values()}) == 1, output
        told = {(each["epochs"], each["steps"], each["seen"]) for each in self.ends.values()}
        ((epochs, self.steps, self.seen),) = told
        batches = [each["samples"] for each in found if "samples" in each]
        assert len(batches) == self.seen, "a batch of each rank that was counted"
        counts = Counter(index for batch in batches for index in batch)
        often = Counter(counts[index] for index in range(600))
        assert set(often) <= {epochs - 1, epochs, epochs + 1}
        self.seldom, self.more = often[epochs - 1], often[epochs + 1]


@pytest.mark.parametrize("how", ["stop", pytest.param("kill", marks=pytest.mark.long)])
def test_a_rank_that_was_given_up_comes_back_and_no_sample_is_repeated(how: str) -> None:
    """Left out is what the lost rank would have trained between its loss and the next fence."""
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--nproc-per-node", "3"]
    words += ["--min-workers", "2", "--max-restarts", "1", "--lease", "2.5", "--suspect", "1.5"]
    done = run([*words, "--", sys.executable, EPOCHS, f"{how}:1", "3", "2", "3"])
    assert done.returncode == 0, done.stdout + done.stderr
    account = Account(done.stdout)
    assert sorted(account.ends) == [0, 1, 2], done.stdout + done.stderr
    assert account.ends[1]["lives"] == (2 if how == "stop" else 1)
    assert ("rejoining the job" in done.stderr) is (how == "stop")
    assert account.more < 3, "the next epoch's first samples"
    assert 0 < account.seldom <= 5 * (3 * account.steps - account.seen)


def test_e1_workers_come_later_to_free_places_and_leave_and_each_sample_is_trained_once_an_epoch(
    tmp_path: Path,
) -> None:
    """By a launcher and by hand, beyond the first size; then rank 1 is asked to leave."""
    command = [EPOCHS, "term:1", "2", "4", "3"]
    daemons = Daemons(tmp_path)
    try:
        daemons.start(2, 1, None, "--min-workers", "1", "--max-workers", "4")
        launch = ["launch", "--coordinator", daemons.address]
        first = daemons.gradsum(*launch, "--nproc-per-node", "2", "--", *command)
        until(lambda: '"samples"' in first.out, 60.0, "training has begun")
        second = daemons.gradsum(*launch, "--join", "--", *command)
        plain = [sys.executable, *command]
        third = daemons.spawn(plain, GRADSUM_COORDINATOR=daemons.address)
        workers = [first, second, third]
        assert [worker.wait(60.0) for worker in workers] == [0, 0, 0], [w.err for w in workers]
        account = Account("".join(worker.out for worker in workers))
    finally:
        daemons.close()
    assert sorted(account.ends) == [0, 2, 3]
    assert account.seldom == 0
    assert account.more < 4, "the next epoch's first samples"


@pytest.mark.long
def test_workers_restarted_after_a_leave_are_not_treated_as_late() -> None:
    """At the end only workers are left that were started again."""
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--nproc-per-node", "3"]
    words += ["--min-workers", "1", "--max-restarts", "2", "--grace", "0.5", "--", "python"]
    done = run([*words, EPOCHS, "kill:1,term:0,kill:2", "3", "2", "3", "2", "1", "2"])
    assert done.returncode == 0, done.stdout + done.stderr
    assert sorted(Account(done.stdout).ends) == [1, 2]
    assert done.stderr.count("starting it again") == 2


@pytest.mark.long
@pytest.mark.parametrize("who", ["giver", "taker"])
def test_e1_a_rank_is_lost_while_state_is_handed_over(who: str) -> None:
    words = [sys.executable, "-m", "gradsum", "launch", "--standalone", "--nproc-per-node", "3"]
    words += ["--min-workers", "1", "--max-restarts", "2", "--", "python"]
    done = run([*words, str(Path(__file__).with_name("handover_worker.py")), who])
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr.count("was killed by SIGKILL") == 2
    assert done.stdout.count("is in sync with ") == 3


@pytest.mark.long
def test_without_the_option_the_loss_of_a_worker_ends_the_job() -> None:
    done = launch(3, 0, WORKER, STEPS, 1, "kill", 40)
    assert done.returncode == 137, done.stdout + done.stderr
    assert not results(done.stdout)
    assert "rank 1 was killed by SIGKILL" in done.stderr


@pytest.mark.long
def test_the_job_ends_below_min_workers() -> None:
    done = launch(2, 2, WORKER, STEPS, 1, "kill", 40)
    assert done.returncode != 0
    assert not results(done.stdout)
    assert "worker rank 1" in done.stderr
