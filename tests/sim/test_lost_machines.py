"""The losses of a machine share a plan (E2a), with the real coordinator under a seed."""

import pytest

from gradsum.scheduler.coordinator.changes.rollout import Rollout
from gradsum.scheduler.coordinator.journal_diff import JournalDiff
from gradsum.scheduler.coordinator.members.machine_loss import MachineLoss
from tests.sim.cluster import Hang
from tests.sim.elastic import run_elastic


def lose_a_machine(seed):
    """Its processes end in turn. With an odd seed, the coordinator restarts soon afterward."""
    with run_elastic(seed, nodes=2, least=1, has_machines=True) as job:
        job.start_server("m1")
        job.start(0, 1)
        job.train()
        core, plans = job.coordinator.core, job.coordinator.core.job.plans
        job.until(lambda: len(plans.current.servers) == len(job.servers))
        job.until(lambda: not plans.fences.pending)
        epoch = plans.current.epoch
        for server in [each for each in job.servers if each.machine == "m1"]:
            server.kill()
            server._link.close()
            job.sleep(0.3)
        job.kill(1)
        job.until(lambda: len(core.members.training_ranks) == job.size)
        if restarts := seed % 2:  # a restarted coordinator rebalances the job
            job.sleep(job.rng.choice((0.0, 0.02)))
            job.coordinator.restart(1.0)
        job.train()
        assert job.coordinator.core.job.plans.current.epoch <= epoch + 2 + restarts
        job.finish()


def journal_each_epoch_once(self, plan, job, diff=JournalDiff._diff_plan):
    kept = self._durable.plan
    diff(self, kept if plan and kept and plan.epoch == kept.epoch else plan, job)


def send_withheld_plans(self, plan, now, start=Rollout.start, **options):
    start(self, plan, now, **options)
    self.send(now)


BUGS = {
    "each loss has a plan": (0, MachineLoss, "is_unfinished", lambda *_: False),
    "a withheld plan is sent": (2, Rollout, "start", send_withheld_plans),
    "only an epoch's first plan is journaled": (
        1,
        JournalDiff,
        "_diff_plan",
        journal_each_epoch_once,
    ),
}


def test_e2a_a_lost_machine_changes_no_sum():
    for seed in range(4):
        lose_a_machine(seed)


@pytest.mark.long
def test_e2a_further_seeds():
    for seed in range(4, 60):
        lose_a_machine(seed)


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug, monkeypatch):
    seed, *change = BUGS[bug]
    monkeypatch.setattr(*change)
    with pytest.raises((AssertionError, Hang)):
        lose_a_machine(seed)
