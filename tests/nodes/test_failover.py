"""``--failover`` on three emulated machines, any of which may vanish with its disk.

SPOT_LOSSES (40), SPOT_SEED and SPOT_LEASE change the long tests.
"""

import os
import random
import re
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest

from tests.nodes.spot_machines import LEASE, LIMIT, LISTED, MACHINES, run_spot_job
from tests.support import ROOT
from tests.support.launch import run

pytestmark = pytest.mark.netns
long = pytest.mark.long

LOSSES, SEED = int(os.environ.get("SPOT_LOSSES", 40)), int(os.environ.get("SPOT_SEED", 0))
MOMENTS = ("step", "save", "step", "evaluation", "join")


@pytest.mark.parametrize(
    ("machine", "rank", "hosts"), [("d", 0, "b"), pytest.param("a", None, "ab", marks=long)]
)
def test_the_job_outlives_the_machine_of_its_coordinator(tmp_path, machine, rank, hosts):
    with run_spot_job(tmp_path, "loop") as job:
        assert job.find_host() == "a"
        job.wait_until(lambda: job.read("step")[-1]["step"] >= 3)
        job.lose("a")
        job.boot(machine, rank)  # while the others have yet to notice
        job.wait_for_all()
        assert job.find_host() in hosts and job.count_setbacks() <= 1, job.describe()
        assert len(job.finish()) == 3
        assert "partition can leave two jobs" in job.launchers["b"].err


@long
def test_a_trainer_continues_although_its_script_does_not_resume(tmp_path, monkeypatch):
    monkeypatch.setenv("SPOT_PLAIN", "1")
    with run_spot_job(tmp_path, "trainer") as job:
        job.wait_until(lambda: job.read("step")[-1]["step"] >= 13)
        job.lose("a")
        job.wait_until(lambda: job.find_host() == "b")
        assert job.count_setbacks() <= 1, job.describe()
        job.finish()


@long
def test_the_final_model_outlives_the_machine_that_saves_it(tmp_path):
    with run_spot_job(tmp_path, "trainer") as job:
        for name in "export", "finish":
            (tmp_path / name).touch()
        job.wait_until(lambda: job.read("export"))
        job.lose("a")
        (tmp_path / "export").unlink()
        assert len(job.finish()) == 2
        assert all((tmp_path / each / "output/model.safetensors").exists() for each in "bc")


@long
def test_sharded_nodes_outlive_random_losses(tmp_path, monkeypatch):
    monkeypatch.setenv("SPOT_FSDP", "1")
    with run_spot_job(tmp_path, "loop", size=2) as job:
        lose_machines(job, min(LOSSES, 7), random.Random(SEED + 1))
        assert len(job.finish()) == 6


@long
def test_the_next_step_follows_within_two_leases_and_the_start_of_the_script(tmp_path):
    with run_spot_job(tmp_path, "loop") as job:
        time.sleep(LEASE)
        lost = time.monotonic()
        job.lose("a")
        began = job.wait_until(lambda: job.read("start", lost))[0]["time"]
        step = job.wait_until(lambda: job.read("step", began))[0]["time"]
        print(
            f"lease {LEASE:g} s: start after {began - lost:.1f} s, step after {step - lost:.1f} s"
        )
        assert began - lost < 2 * LEASE and step - began < 3 * LEASE
        job.finish()


@long
@pytest.mark.parametrize("options", [(), ("--min-workers-wait=10min",)], ids=["ends", "waits"])
def test_a_coordinator_that_was_cut_off_rejoins_the_one_job(tmp_path, options):
    with run_spot_job(tmp_path, "loop", "--min-workers=2", *options) as job:
        job.lab.set_connected("a", False)
        job.wait_until(lambda: job.find_host() == "b")
        resumed = time.monotonic()
        job.wait_until(lambda: len(job.read("step", resumed)) > 10)
        assert "a" not in {record["machine"] for record in job.read("step", resumed)}
        job.lab.set_connected("a", True)
        job.wait_for_all()
        assert job.find_host() == "b" and job.count_setbacks() <= 1, job.describe()
        assert len(job.finish()) == 3


@long
def test_machines_without_the_key_keep_the_state_until_a_listed_one_comes(tmp_path):
    with run_spot_job(tmp_path, "loop") as job:
        job.lose("c")
        job.boot("d", None, has_key=False)
        job.wait_for_all()
        job.wait_for_all()  # in its first iteration, a node cannot tell whether a step is complete
        job.lose("a")
        job.wait_until(lambda: "starting the job again" in job.launchers["b"].err)
        job.lose("b")  # during the restart
        time.sleep(2 * LEASE)
        job.boot("c", None)
        job.wait_for_all()
        assert job.find_host() == "c" and job.count_setbacks() <= 1, job.describe()
        job.finish()


def lose_machines(job, count, rng, *, always_has_notice=False):
    """Lose and replace machines, and check after each that at most one step was lost."""
    for number in range(count):
        has_notice = always_has_notice or rng.random() < 0.5
        moment, since = MOMENTS[number % len(MOMENTS)], time.monotonic()
        time.sleep(2 * rng.random())
        host = job.find_host()
        others = sorted(job.launchers.keys() - {host})
        victim = host if number % 3 == 0 else rng.choice(others)
        if moment == "join":  # another one is replaced first
            first = rng.choice([machine for machine in others if machine != victim])
            job.launchers[first].terminate()
            rank = job.lose(first, has_notice=True)
            (job.folder / moment).touch()
            replace(job, rank, rng)
        elif moment != "step":
            (job.folder / moment).touch()
        if moment != "step":
            job.wait_until(lambda moment=moment, since=since: job.read(moment, since))
        print(number, victim, "host" * (victim == host), moment, "SIGTERM" * has_notice, flush=True)
        if has_notice:  # it goes on, to leave at a step boundary
            job.launchers[victim].terminate()
            (job.folder / moment).unlink(missing_ok=True)
        rank = job.lose(victim, has_notice=has_notice)
        (job.folder / moment).unlink(missing_ok=True)
        time.sleep(rng.choice((0, 1, 2)) * LEASE * rng.random())
        replace(job, rank, rng)
        job.wait_for_all()
        assert job.count_setbacks(since) <= 1, job.describe()


def replace(job, rank, rng):
    """Boot a machine with the same or another address, but keep two listed ones."""
    free = [each for each in MACHINES if each not in job.launchers]
    if len(job.launchers.keys() & set(LISTED)) < 2:
        free = [each for each in free if each in LISTED]
    job.boot(rng.choice(free), rng.choice((rank, None)))


@long
@pytest.mark.parametrize(("kind", "size"), [("loop", 2), ("trainer", 1)])
def test_random_losses_cost_at_most_one_step_each(tmp_path, kind, size):
    with run_spot_job(tmp_path, kind, size=size) as job:
        lose_machines(job, LOSSES, random.Random(SEED))
        assert len(job.finish()) == 3 * size


@long
def test_losses_with_notice_give_the_weights_of_a_stock_trainer(tmp_path):
    with run_spot_job(tmp_path, "trainer") as job:
        lose_machines(job, min(LOSSES, 6), random.Random(SEED), always_has_notice=True)
        assert compare_with_stock(job, job.finish()[0]) < 1e-5


def compare_with_stock(job, end):
    """Return the largest difference from the weights of one stock Trainer."""
    script = [sys.executable, str(ROOT / "tests/nodes/spot_trainer.py")]
    env = {"SPOT_STOCK": str(end["step"]), "SPOT_FOLDER": str(job.folder), "HF_HUB_OFFLINE": "1"}
    done = run(script, LIMIT, **env)
    assert done.returncode == 0, done.stderr
    weights = job.read("stock")[0]["weights"]
    error = max(abs(a - b) for a, b in zip(end["weights"], weights, strict=True))
    print(f"largest error after {end['step']} steps: {error:.1e}")
    return error


@long
@pytest.mark.parametrize(("kind", "has_notice"), [("trainer", True), ("loop", False)])
def test_each_machine_is_replaced_twice_at_a_new_address(tmp_path, kind, has_notice):
    with run_spot_job(tmp_path, kind, machines="abcdefghi") as job:
        for victim, newcomer in zip("abcdef", "defghi", strict=True):
            since = time.monotonic()
            if has_notice:
                job.launchers[victim].terminate()
            rank = job.lose(victim, has_notice=has_notice)
            job.boot(newcomer, rank, listed=max(job.launchers))  # the last replacement
            job.wait_for_all()
            job.wait_for_all()
            assert job.count_setbacks(since) <= (0 if has_notice else 1), job.describe()
        ends = job.finish()
        assert {end["machine"] for end in ends} == set("ghi")
        if has_notice:
            assert compare_with_stock(job, ends[0]) < 1e-5


def test_a_split_heals_and_the_job_then_outlives_its_whole_list(tmp_path):
    with run_spot_job(tmp_path, "loop") as job:
        job.lose("c")
        job.boot("d", 2)
        job.wait_for_all()
        job.wait_for_all()
        job.lab.set_connected("b", False)
        job.wait_until(lambda: len(list_steps_under(job, "b")) > 2)
        job.wait_until(lambda: list_steps_under(job, "a")[-1] > list_steps_under(job, "b")[-1])
        job.lab.set_connected("b", True)
        job.wait_for_all()
        assert job.find_host() == "a" and "joins it" in job.launchers["b"].err, job.describe()
        kept = re.search(r"up to step (\d+);.* kept in (\S+),", job.launchers["b"].err)
        assert int(kept[1]) >= list_steps_under(job, "b")[-1] - 1
        assert kept[2] == str(tmp_path / "b/output/_kept-1") and any(
            Path(kept[2]).rglob("*.distcp")
        )

        job.lose("b")
        reached = job.wait_for_all()["step"]
        job.lose("a")
        job.boot("e", 0)  # with the first list, so it has to hear the announcements
        job.wait_for_all()
        assert list_steps_under(job, job.find_host())[0] >= reached, job.describe()
        advice = "no address of the list is left. Start replacements with --failover "
        advice += ",".join(f"{job.lab.address(machine)}:7700" for machine in "de")
        job.wait_until(lambda: all(advice in each.err for each in job.launchers.values()))
        assert len(job.finish()) == 2
        for wrong in "Traceback", "gradsum coordinator", "--journal", "has gaps":
            assert wrong not in job.launchers["d"].err


@long
def test_only_the_machines_of_a_first_launch_bring_its_checkpoint(tmp_path):
    def launch_all():
        for machine in LISTED:
            job.lose(machine)
        since = time.monotonic()
        (tmp_path / "load").touch()
        for rank, machine in enumerate(LISTED):
            job.boot(machine, rank)
        job.wait_until(lambda: len(job.read("load", since)) == 3)
        return since

    with run_spot_job(tmp_path, "loop", "--min-workers=3", "--strict") as job:
        job.wait_until(lambda: job.read("step")[-1]["step"] > 11)
        job.signal_machine("a", signal.SIGSTOP)
        saved = shutil.copytree(tmp_path / "a/output", tmp_path / "saved")
        since = launch_all()
        shutil.copytree(saved, tmp_path / "c/output")
        (tmp_path / "load").unlink()
        assert job.wait_until(lambda: job.read("step", since))[0]["step"] > 10

        since = launch_all()
        job.boot("a", job.lose("a"))  # with a disk that may be its own, or a stale one
        shutil.copytree(saved, tmp_path / "a/output")
        (tmp_path / "load").unlink()
        assert all(each.wait(LIMIT) for each in job.launchers.values()), job.describe()
        assert "has begun at step 0 without" in job.launchers["a"].err
        assert set(os.listdir(tmp_path / "a/output")) == set(os.listdir(saved))
        assert not job.read("step", since)


def list_steps_under(job, host):
    address = f"{job.lab.address(host)}:7700"
    return [record["step"] for record in job.read("step") if record["coordinator"] == address]
