"""Simulated spot machines that are launched again, change their directory, or wake up late."""

import pytest

from gradsum.deploy.failover.founder_record import FounderRecord
from gradsum.worker.elastic.settling import StageCore, Visit
from tests.sim.spot_cluster import LEASE, Cluster
from tests.sim.spot_disks import EVERY, Disk, Violation, make_stale_disk, save

SEEDS = 12


def create_cluster(seed, least):
    cluster = Cluster(seed)
    cluster.sizes, cluster.listed = (2, least, 0), ("10.0.0.1:7700", "10.0.0.2:7700")
    return cluster


def boot(cluster, number, disk):
    return cluster.boot(cluster.listed[number], number, cluster.listed, disk)


def rerun_before_the_choice(seed, folder):
    """The machine with the checkpoint comes back, or a stranger takes its rank and address."""
    cluster, records, number, is_same = create_cluster(seed, 2), {}, seed % 2, seed % 3 > 0
    cluster.waits = False

    def launch(number, disk, name):
        (folder / name).mkdir(parents=True, exist_ok=True)
        records[machine := boot(cluster, number, disk)] = FounderRecord([folder / name], "c")
        return machine

    def run_until(condition):
        def poll():
            for machine in cluster.machines.values():
                if (core := machine.core).identity.run:
                    scope = records[machine].update(core.identity, has_chosen=core.has_chosen)
                    machine.disk.has_returned = bool(scope)
            return condition()

        assert cluster.run(30 * LEASE, poll)

    first = launch(number, make_stale_disk(cluster.rng, "earlier"), "first")
    other, brought = launch(1 - number, Disk(), "other"), first.disk.saves[-1].model
    run_until(lambda: first.worker and first.worker.doing == "training")
    first.worker.coordinator.due += 4 * LEASE  # the scripts load for long
    run_until(lambda: other.reporter.report.has_trained)
    cluster.remove(first)
    cluster.run(cluster.rng.randint(1, 2 * LEASE))
    disk = first.disk if is_same else make_stale_disk(cluster.rng, "stranger")
    second = launch(number, disk, "first" if is_same else "stranger")
    if is_same:
        cluster.runs[other.core.identity.run].founders.append(second)
    run_until(lambda: second.model and second.core.has_chosen and other.core.has_chosen)
    if is_same and second.model[: len(brought)] != brought:
        raise Violation("newest", "the job has begun at step 0")
    assert second.core._start.run == other.core._start.run, "the scripts have different names"
    assert not is_same or not any(folder.glob("*/.*"))


def restart_in_another_directory(seed, _):
    """The survivor's script has a new directory, because of the time or since it skips a stage."""
    cluster, has_ended = create_cluster(seed, 1), seed % 3 == 0
    lost, other = cluster.rng.sample([boot(cluster, n, Disk()) for n in range(2)], 2)
    assert cluster.run(30 * LEASE, lambda: len(other.model) > EVERY)
    save(other)
    disks, step = {"old": other.disk}, len(other.model)
    other.worker.coordinator.end_job()
    cluster.remove(lost)
    assert cluster.run(30 * LEASE, lambda: other.restarts)
    other.disk = Disk()
    assert cluster.run(30 * LEASE, lambda: other.stage.is_restart)
    names = other.stage.list_abandoned([Visit("old", 0, "first", has_ended)], "new")
    named = [other.stage.find_own(disks[name].list_checkpoints()).position for name in names]
    if named != ([] if has_ended else [(step, 0)]):
        raise Violation("newest", f"the warning names {named} after step {step}")


def wake_in_a_save(seed, _):
    """A machine is frozen, and saves on the shared disk before it hears of its eviction."""
    cluster, disk = create_cluster(seed, 1), Disk()
    frozen, other = cluster.rng.sample([boot(cluster, n, disk) for n in range(2)], 2)
    step = cluster.rng.randint(1, 4 * EVERY)
    assert cluster.run(30 * LEASE, lambda: len(frozen.model) >= step)
    cluster.remove(frozen)
    assert cluster.run(30 * LEASE, lambda: len(other.model) > step + 3 * EVERY)
    save(frozen)


@pytest.mark.parametrize(
    "play", [rerun_before_the_choice, restart_in_another_directory, wake_in_a_save]
)
def test_no_work_is_dropped_or_deleted(play, tmp_path):
    for seed in range(SEEDS):
        play(seed, tmp_path / str(seed))


BUGS = {
    "no record is written": (rerun_before_the_choice, FounderRecord, "_write", None),
    "any machine is recognized": (rerun_before_the_choice, FounderRecord, "update", "/"),
    "directories are forgotten": (restart_in_another_directory, StageCore, "list_abandoned", []),
    "ended stages count": (restart_in_another_directory, StageCore, "list_abandoned", ["old"]),
    "an evicted node rotates": (wake_in_a_save, StageCore, "is_superseded", False),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug, monkeypatch, tmp_path):
    play, owner, name, result = BUGS[bug]
    monkeypatch.setattr(owner, name, lambda *_, **__: result)
    with pytest.raises(Violation):
        test_no_work_is_dropped_or_deleted(play, tmp_path)
