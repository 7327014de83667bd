"""``--failover`` on three emulated machines, any of which may vanish with its disk.

SPOT_LOSSES (40), SPOT_SEED and SPOT_LEASE change the long tests.
"""

import os
import random
import sys
import time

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
def test_machines_that_are_not_listed_keep_the_state_until_a_listed_one_comes(tmp_path):
    with run_spot_job(tmp_path, "loop") as job:
        job.lose("c")
        job.boot("d", None)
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
        end = job.finish()[0]
        script = [sys.executable, str(ROOT / "tests/nodes/spot_trainer.py")]
        env = {"SPOT_STOCK": str(end["step"]), "SPOT_FOLDER": str(tmp_path), "HF_HUB_OFFLINE": "1"}
        done = run(script, LIMIT, **env)
        assert done.returncode == 0, done.stderr
        weights = job.read("stock")[0]["weights"]
        error = max(abs(a - b) for a, b in zip(end["weights"], weights, strict=True))
        print(f"largest error after {end['step']} steps: {error:.1e}")
        assert error < 1e-5
