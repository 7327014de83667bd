"""The launchers of ``--failover`` with their disks, under random faults and with planted bugs."""

from collections import Counter

import pytest

from gradsum.deploy.failover import election
from gradsum.deploy.failover.election import Election
from gradsum.deploy.failover.reporter import Reporter
from gradsum.proto.control import LauncherState
from gradsum.proto.limits import NO_PLACE
from gradsum.scheduler.coordinator.failover import LauncherDirectory
from gradsum.worker.elastic import lineage
from tests.sim.spot_cluster import LEASE, Cluster
from tests.sim.spot_disks import Disk, Violation, save
from tests.sim.spot_faults import Scenario

SEEDS, BATCH = 2000, 100
EVENTS = {"start", "stale disk", "returned disk", "kept", "unlisted host", "merge"}
EVENTS |= {"failed export", "takeover"}
find_place, set_run, must_set_aside = Reporter._find_place, Reporter.set_run, lineage.must_set_aside


def is_of_run(checkpoint, record):
    return checkpoint.stamp is not None and checkpoint.stamp.run == record.stamp.run


def record_as_leader(is_leader, record=LauncherDirectory.record):
    return lambda self, report, now: record(self, report._replace(leads=is_leader(report)), now)


BUGS = {
    "any machine that finishes has saved": (
        "unsaved",
        LauncherDirectory,
        "record",
        record_as_leader(lambda report: report.state == LauncherState.FINISHED),
    ),
    "a takeover goes unnoticed": (
        "taken over",
        LauncherDirectory,
        "record",
        record_as_leader(lambda report: False),
    ),
    "a restart takes the highest step": ("descent", lineage, "may_resume", lambda *_: True),
    "a replacement chooses like a founder": (
        "descent",
        Reporter,
        "set_run",
        lambda self, run, is_founder: set_run(self, run, is_founder=True),
    ),
    "all of the run's own checkpoints rotate": (
        "newest",
        lineage,
        "must_set_aside",
        lambda *both: must_set_aside(*both) and not is_of_run(*both),
    ),
    "a joiner's other checkpoints rotate": (
        "brought",
        lineage,
        "must_set_aside",
        lambda *both: must_set_aside(*both) and is_of_run(*both),
    ),
    "a job that runs never yields": ("one job", election, "_is_same_run", lambda *_: False),
    "steps are not compared": ("one job", Election, "_publish_lead", lambda *_: None),
    "only listed machines host": (
        "finishes",
        Reporter,
        "_find_place",
        lambda self: (
            NO_PLACE if self.coordinator and self.coordinator.entry is None else find_place(self)
        ),
    ),
}
FIRST = {
    "a restart takes the highest step": 15,
    "a replacement chooses like a founder": 75,
    "a joiner's other checkpoints rotate": 12,
    "steps are not compared": 35,
    "only listed machines host": 66,
}
"""The seed that finds a bug, where the search would take long. It goes on from there."""


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(BATCH, SEEDS, BATCH))]
)
def test_a_run_finishes_as_one_job_with_its_own_model_and_destroys_no_work(first):
    events = Counter()
    for seed in range(first, first + BATCH):
        try:
            events += Scenario(seed).play()
        except AssertionError as error:
            pytest.fail(f"python -m tests.sim.spot_faults {seed}: {error}")
    assert events.keys() == EVENTS


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug, monkeypatch):
    broken, *patch = BUGS[bug]
    monkeypatch.setattr(*patch)
    for seed in range(FIRST.get(bug, 0), SEEDS):
        try:
            Scenario(seed).play()
        except Violation as violation:
            if violation.args[0] == broken:
                print(f"{bug}: seed {seed}")
                return
    pytest.fail(f"no seed violates {broken!r}")


def split_job():
    """Return a cluster, and its two machines, each with a job. The first is ahead."""
    cluster = Cluster(0)
    cluster.sizes, cluster.listed = (2, 1, 0), ("10.0.0.1:7700", "10.0.0.2:7700")
    first, second = (cluster.boot(cluster.listed[n], n, cluster.listed, Disk()) for n in range(2))
    first.speed, second.speed = 1, 0.3
    cluster.run(3 * LEASE)
    second.side = 1
    cluster.run(6 * LEASE)
    assert len(cluster.list_jobs()) == 2
    return cluster, first, second


def test_a_machine_that_has_yielded_does_not_fail_if_the_other_job_finishes_meanwhile():
    cluster, first, second = split_job()
    second.side = 0
    assert cluster.run(LEASE, lambda: second.worker.doing == "saving")
    second.worker.due, cluster.may_finish = cluster.now + LEASE, True
    cluster.run(2 * LEASE)
    assert first.state is second.state is LauncherState.FINISHED and len(cluster.finished) == 1


def test_a_job_warns_if_the_other_side_has_finished_before_they_meet():
    cluster, first, second = split_job()
    first.coordinator.end_job()
    first.shut_down(LauncherState.FINISHED)
    cluster.run(1)
    first.exit_at, second.side = cluster.now + LEASE, 0
    cluster.run(LEASE)
    assert sum("will end with a second model" in line for line in cluster.lines) == 1


def test_the_side_that_is_ahead_prevails_although_it_loses_its_host_as_the_network_heals():
    cluster = Cluster(0)
    cluster.sizes, cluster.listed = (3, 1, 0), tuple(f"10.0.0.{n}:7700" for n in (1, 2, 3))
    a, b, c = (cluster.boot(cluster.listed[n], n, cluster.listed, Disk()) for n in range(3))
    a.speed, b.speed, c.speed = 1, 0.1, 1
    cluster.run(3 * LEASE)
    b.side = 1
    cluster.run(10 * LEASE)
    cluster.remove(a)
    save(c)
    ahead, b.side = c.model, 0
    cluster.run(6 * LEASE)
    assert b.model == c.model and b.model[: len(ahead)] == ahead and b.disk.kept


@pytest.mark.parametrize("closed", [{0}, {1}, {0, 1}, {0, 2}])
def test_e13d_a_machine_that_admits_no_connection_hosts_no_job_of_its_own(closed):
    cluster = Cluster(0)
    cluster.sizes, cluster.listed = (4, 1, 0), tuple(f"10.0.0.{n}:7700" for n in (1, 2, 3, 4))
    machines = [cluster.boot(cluster.listed[n], n, cluster.listed, Disk()) for n in range(4)]
    for number in closed:
        machines[number].is_closed = True
    for host in [machine for machine in machines if not machine.is_closed][:2]:
        assert not cluster.run(6 * LEASE, lambda: len(cluster.list_jobs()) > 1)
        (job,) = cluster.list_jobs()
        assert (job.machine, len(job.members)) == (host, len(cluster.machines))
        cluster.remove(host)
    assert sum("does not host the job" in line for line in cluster.lines) == len(closed)
