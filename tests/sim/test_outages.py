"""Servers drop their job while the coordinator is down, and return to the restarted one (E9)."""

import pytest

from gradsum.server.protocol.coordinator_protocol import ServerProtocol
from tests.sim.elastic import run_elastic


def outlast_the_servers(seed):
    with run_elastic(seed) as job:
        job.coordinator.gets_backlog = True
        job.start(0, 1, 2)
        job.train()
        job.sleep(job.rng.random())
        outage = job.config.lease + 2.0
        for worker in job.workers:
            worker.session.io_thread.pause(outage - 0.5)
        job.coordinator.restart(outage)
        job.sleep(outage - 0.5)
        assert [server.engine.epoch for server in job.servers] == [0] * len(job.servers)
        job.finish()
        assert {worker.exit for worker in job.workers} == {"done"}


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.long)])
def test_e9_servers_that_have_dropped_the_job_return_as_new_members(seeds):
    for seed in seeds:
        outlast_the_servers(seed)


def test_seeds_find_a_server_that_takes_its_old_place(monkeypatch):
    forget = ServerProtocol._forget_coordinator

    def forget_the_drop_too(self):
        forget(self)
        self._given_up = None
        self.hello = self.hello._replace(restart=0)

    monkeypatch.setattr(ServerProtocol, "_forget_coordinator", forget_the_drop_too)
    with pytest.raises(AssertionError, match="a version was skipped"):
        list(map(outlast_the_servers, range(3)))
