"""Machines that admit no connection (E9d), with the real coordinator and with planted bugs."""

import pytest

from gradsum.errors import Evicted
from gradsum.proto.control import Left
from gradsum.scheduler.coordinator import departures, failure_detector
from gradsum.scheduler.coordinator.members.closed_machines import ClosedServerWatch
from gradsum.scheduler.coordinator.members.left_out_servers import LeftOutServers
from tests.sim.elastic import run_elastic


def set_firewall(job, blocks, *, cuts=True):
    """``blocks`` is given the dialing and the listening node. Unless it ``cuts``, only new ones."""

    def is_blocked(*ends):
        source, target = (int(end.machine[1:]) for end in ends)
        return source != target and blocks(source, target)

    job.network.blocks, job.network.rejects = is_blocked, job.rng.random() < 0.5
    for server in job.servers if cuts else ():
        for socket in list(server.sockets):
            socket.apply_firewall()


def list_summing(job):
    plan = job.coordinator.core.job.plans.current
    lost = {number for number, *_ in plan.lost}
    return {int(s.machine[1:]) for s in plan.servers if s.incarnation and s.number not in lost}


def list_warned(job):
    return sorted(
        int(line.split()[1][1:]) for line in job.coordinator.log if "sums nothing" in line
    )


def require_all_finish(job):
    job.finish()
    assert {worker.exit for worker in job.workers} == {"done"}


def close_machines(seed):
    nodes, is_running = 2 + seed % 3, seed % 2
    with run_elastic(seed, nodes, least=seed // 2 % 2, has_machines=True) as job:
        closed = set(job.rng.sample(range(nodes), job.rng.randrange(1, nodes)))
        neighbors = closed if len(closed) == 2 and job.rng.random() < 0.5 else ()
        job.start(*range(nodes))
        if is_running:
            job.train()
            job.until(lambda: len(list_summing(job)) == nodes)
            job.sleep(job.rng.random())
        set_firewall(job, lambda source, target: target in closed and source not in neighbors)
        job.sleep(13.5 if is_running or neighbors else 8.0)
        assert list_warned(job) == sorted(closed)
        job.train()
        job.sleep(15.0)
        assert list_summing(job) == set(range(nodes)) - closed
        assert list_warned(job) == sorted(closed)
        if seed % 5 == 0:
            job.coordinator.restart(1.0)
            job.sleep(15.0)
        set_firewall(job, lambda *_: False)
        job.until(lambda: len(list_summing(job)) == nodes)
        require_all_finish(job)


def close_a_machine_of_a_wide_plan(seed):
    """Workers connect to only a few of its servers."""
    with run_elastic(seed, nodes=2, least=1, has_machines=True) as job:
        for machine in ["m0", "m1"] * 4:
            job.start_server(machine)
        job.sleep(1.0)
        job.start(0, 1)
        job.train()
        links = job.workers[0].session.io_thread.server_io.servers.by_server
        connection = job.rng.choice(list(links.values()))
        closed = int(connection.info.machine[1:])
        set_firewall(job, lambda _, target: target == closed)
        job.until(lambda: list_warned(job))
        job.train()
        assert list_summing(job) == {1 - closed}
        require_all_finish(job)


def join_across_a_firewall(seed):
    """Either the newcomer is closed, or a machine to which the others are still connected."""
    with run_elastic(seed, has_machines=True) as job:
        job.start(0, 1)
        job.train()
        set_firewall(job, lambda _, target: target == seed % 3, cuts=False)
        job.start(2)
        job.until(lambda: list_warned(job))
        require_all_finish(job)
        assert list_warned(job) == [seed % 3]


def lose_the_open_machine(seed):
    with run_elastic(seed, nodes=2, least=1, has_machines=True) as job:
        set_firewall(job, lambda _, target: target == 1)
        job.start(0, 1)
        job.until(lambda: list_warned(job))
        job.train()
        job.kill(0)
        for server in job.servers:
            if server.machine == "m0":
                server.kill()
        job.train()
        assert list_summing(job) == {1}
        job.finish()


def pause_the_closed_machine(seed):
    """Its reports are out of date when the other machine has waited for a lease."""
    with run_elastic(seed, nodes=2, least=1, has_machines=True) as job:
        job.start(0, 1)
        job.train()
        set_firewall(job, lambda _, target: target == 1)
        job.sleep(6.0)
        job.servers[-1].pause(6.0)
        job.until(lambda: list_warned(job))
        require_all_finish(job)


def split_the_network(seed):
    with run_elastic(seed, least=1, has_machines=True) as job:
        job.start(0, 1, 2)
        job.train()
        set_firewall(job, lambda *ends: seed % 3 in ends)
        evicted = job.list_node(seed % 3)
        job.until(lambda: all(worker.exit for worker in evicted))
        for worker in evicted:
            assert isinstance(worker.exit, Evicted) and "cannot be reached" in worker.exit.message
        job.finish()
        assert len([worker for worker in job.workers if worker.exit == "done"]) == 2 * job.size
        assert not list_warned(job)


def cut_off_a_machine(seed):
    """Its last reports say that it hears all servers, as those of a closed machine do."""
    with run_elastic(seed, nodes=2, least=1, has_machines=True) as job:
        set_firewall(job, lambda *_: True)
        job.start(0, 1)
        job.until(lambda: job.coordinator.core.job)
        ports = [worker.session.io_thread for worker in job.workers] + job.servers
        for port in ports:
            port.busy = port.machine == "m1"
        job.sleep(12.0)
        job.kill(1)
        job.finish()
        assert job.workers[0].exit == "done" and not list_warned(job)


SCENARIOS = {
    close_machines: 4,
    close_a_machine_of_a_wide_plan: 1,
    join_across_a_firewall: 3,
    lose_the_open_machine: 1,
    pause_the_closed_machine: 1,
    split_the_network: 2,
    cut_off_a_machine: 1,
}
BUGS = {
    "servers return without a probe": (
        close_machines,
        LeftOutServers,
        "hold_back",
        lambda *_, **__: False,
    ),
    "servers never return": (close_machines, LeftOutServers, "record_probe", lambda *_: None),
    "workers are blamed before the verdict": (
        pause_the_closed_machine,
        failure_detector,
        "find_closed_servers",
        lambda *_: {},
    ),
    "old reports count": (cut_off_a_machine, ClosedServerWatch, "_is_current", lambda *_: True),
    "an evicted worker is told that it has left": (
        split_the_network,
        departures,
        "failed",
        lambda *_: Left(0),
    ),
}
QUICK = "servers return without a probe", "old reports count"


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_e9d_firewalls_change_no_sum(scenario):
    for seed in range(SCENARIOS[scenario]):
        scenario(seed)


@pytest.mark.long
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_e9d_further_seeds(scenario):
    for seed in range(SCENARIOS[scenario], 4 * SCENARIOS[scenario]):
        scenario(seed)


@pytest.mark.parametrize(
    "bug", [pytest.param(bug, marks=[pytest.mark.long] * (bug not in QUICK)) for bug in BUGS]
)
def test_a_planted_bug_is_found(bug, monkeypatch):
    scenario, *change = BUGS[bug]
    monkeypatch.setattr(*change)
    with pytest.raises(AssertionError):
        scenario(0)
