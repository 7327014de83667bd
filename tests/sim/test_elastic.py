"""Joins, drains and the minimum (E6, E11, E12), with the real coordinator under a seed."""

import pytest

from gradsum.worker.session.drain import Drain
from tests.sim.cluster import Hang
from tests.sim.elastic import START_TIMEOUT, run_elastic


def start_without_a_node(seed):
    with run_elastic(seed) as job:
        late = seed % 3
        job.start(*{0, 1, 2} - {late})
        ranks = [late * job.size + local for local in range(job.size)]
        if job.size > 1:
            job.start_rank(ranks.pop(seed % 2))
        job.sleep(START_TIMEOUT / 2)
        if seed % 4 == 0:
            job.coordinator.restart(1.0)
        job.sleep(START_TIMEOUT / 2 - 0.5)
        assert job.step == 0
        if seed % 5 == 4:  # the last ranks come while the first plan is on its way
            job.until(lambda: job.coordinator.core.phase.value == "planning")
        else:
            job.sleep(5.0)
            assert len(job.coordinator.core.job.plans.current.members) == 2 * job.size
        for rank in ranks:
            job.start_rank(rank)
        job.finish()
        assert job.said("starts without worker rank")
        assert {worker.exit for worker in job.workers} == {"done"}


def fall_below_the_minimum(job):
    job.start(0, 1)
    job.train()
    job.sleep(job.rng.random())
    job.rng.choice((job.kill, job.drain))(node := job.rng.randrange(2))
    job.until(lambda: job.said("waiting up to"))
    if job.rng.random() < 0.5:
        job.sleep(job.rng.random() * 5)
        job.coordinator.restart(1.0)
    job.sleep(20.0)
    step = job.step
    job.sleep(35.0)  # longer than any other fence may last
    assert (job.step, len(job.live)) == (step, job.size)
    return node


def wait_for_a_node(seed):
    with run_elastic(seed, nodes=2, wait=70.0) as job:
        job.start(fall_below_the_minimum(job))
        job.finish()


def drain_while_waiting(seed):
    with run_elastic(seed, nodes=2, wait=1000.0) as job:
        job.drain(1 - fall_below_the_minimum(job))
        last = job.live
        assert job.wait_for_end() == "stopped"
        assert {(worker.exit, worker.saved) for worker in last} == {("left", job.step)}


def wait_in_vain(seed):
    with run_elastic(seed, nodes=2, wait=70.0) as job:
        fall_below_the_minimum(job)
        last, step = job.live, job.step
        assert job.wait_for_end() == "failed"
        for worker in last:
            assert "was not replaced within 70 s" in worker.exit.message
            assert worker.saved == step


def preempt_all_nodes(seed):
    with run_elastic(seed, least=3 - seed % 3, wait=1000.0 * (seed % 2)) as job:
        job.start(0, 1, 2)
        job.train()
        for node in job.rng.sample(range(3), 3):
            job.drain(node)
            job.sleep(job.rng.choice((0.0, 0.1, 1.0)))
        assert job.wait_for_end() != "done"
        assert job.step in [worker.saved for worker in job.workers]


def come_and_go(seed):
    with run_elastic(seed, least=1 + seed % 3, wait=1000.0) as job:
        job.start(0, 1, 2)
        job.train()
        others = job.rng.sample(range(3), 2)
        for _ in range(8):
            node = job.rng.choice(others)
            if job.rng.random() < 0.15:
                job.coordinator.restart(job.rng.random() * 2)
            elif job.list_node(node):
                job.rng.choice((job.kill, job.drain))(node)
            else:
                job.start(node)
            job.sleep(job.rng.choice((0.05, 1.0, 4.0)) * job.rng.random())
        job.until(lambda: not any(worker.session.job.step_gate.is_asked for worker in job.live))
        job.start(*(node for node in others if not job.list_node(node)))
        job.finish()
        assert {worker.exit for worker in job.workers} <= {"done", "left", "killed"}
        return job.coordinator.log, [worker.history for worker in job.workers]


SCENARIOS = [
    start_without_a_node,
    wait_for_a_node,
    drain_while_waiting,
    wait_in_vain,
    preempt_all_nodes,
    come_and_go,
]


@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 60), marks=pytest.mark.long)])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_e12_no_seed_hangs_or_loses_the_state(scenario, seeds):
    for seed in seeds:
        scenario(seed)


@pytest.mark.parametrize("seed", [0, 30], ids=["as it is admitted", "across an abandoned fence"])
def test_e6_a_node_drains(seed):
    come_and_go(seed)


def test_e12_a_script_with_its_own_handler_gets_to_act_while_the_job_waits():
    with run_elastic(1, nodes=2, wait=1000.0) as job:
        fall_below_the_minimum(job)
        job.steps = job.step
        for worker in job.live:
            worker.session.drain.defer_handler(print)
        assert job.wait_for_end() == "stopped"


def test_a_seed_replays_exactly():
    assert come_and_go(1) == come_and_go(1)


def test_seeds_find_the_deadlock_of_a_rank_that_stops_although_the_job_keeps_it(monkeypatch):
    def stop_alone(self, now, fence, *, told, waited):
        roster = self._job.roster
        if told and roster.fence != fence and not roster.joined:
            raise SystemExit(0)

    monkeypatch.setattr(Drain, "stop_if_due", stop_alone)
    with pytest.raises(Hang, match=r"open gathers: (?=.*'save')(?=.*'ranks at fence)"):
        list(map(preempt_all_nodes, range(0, 60, 6)))


def test_e12_a_node_that_comes_in_time_takes_the_first_step():
    with run_elastic(0) as job:
        job.start(0, 1)
        job.sleep(START_TIMEOUT - 1)
        job.start(2)
        job.finish()
        assert all(1 in worker.history for worker in job.workers)


def test_e12_parts_of_nodes_do_not_make_the_minimum():
    with run_elastic(0, size=2) as job:
        for rank in (0, 1, 2, 4):
            job.start_rank(rank)
        assert job.wait_for_end() == "failed"
        assert "workers in whole nodes: 2, needed: 4" in job.workers[0].exit.message


@pytest.mark.parametrize("how", ["kill", "drain"])
def test_e12_the_error_below_the_minimum_names_the_setting(how):
    with run_elastic(0, nodes=2) as job:
        job.start(0, 1)
        job.train()
        getattr(job, how)(1)
        job.wait_for_end()
        assert "min_workers_wait" in job.workers[0].exit.hint
