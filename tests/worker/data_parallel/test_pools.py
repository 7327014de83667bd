"""Sums count towards a job's memory limit while they are in flight."""

import pytest
import torch

from gradsum.errors import ProtocolError
from gradsum.proto.control import Register
from gradsum.scheduler.coordinator.changes.registry import Registry, Rejected
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.hierarchical.two_level_sums import begin_sum
from gradsum.worker.tensors.wire_bytes import spec_of
from tests.worker.naive import NaiveCluster, NaiveSession


class Job:
    """Two ranks whose registrations pass a real registry, with room for 100 float32."""

    def __init__(self):
        self.registry, self.journal, cluster = Registry(1000, 400), [], NaiveCluster(2)
        job = self

        class Session(NaiveSession):
            incarnation = 1

            def register(self, specs, group="", pool=("", 0)):
                job.journal.append(
                    job.registry.preview_registration(self, Register(0, "", specs, True, pool))
                )
                result = job.registry.register(self.rank, group, specs, True, pool)
                if isinstance(result, Rejected):
                    raise result.error
                return super().register(specs)

        self.clients = [Client(Session(cluster, rank)) for rank in range(2)]
        self.groups = [AllReduce(client, "group0") for client in self.clients]

    def begin(self, rank, length, front_end="backend"):
        tensor = torch.full((length,), rank + 1.0)
        if front_end == "backend":
            return self.groups[rank].begin(tensor, average=False)
        spec = spec_of(f"ddp0/{length}", tensor, Policy())
        return begin_sum(None, self.clients[rank], tensor, spec, average=False, priority=0)

    def step(self, lengths, front_end="backend"):
        for each in [self.begin(rank, n, front_end) for rank in range(2) for n in lengths]:
            assert set(each.finish().tolist()) == {3.0}


@pytest.mark.parametrize("front_end", ["backend", "attach"])
def test_a_model_with_rebuilt_buckets_counts_once_also_after_a_restart(front_end):
    job = Job()
    for buckets in [[100]] + [[25, 75]] * 4:
        job.step(buckets, front_end)
    requests = len(job.journal)
    for _ in range(4):
        job.step([25, 75], front_end)
    assert len(job.journal) == requests
    restarted = Registry(1000, 400)
    restarted.restore(job.journal, {}, {})
    assert job.registry.nbytes == restarted.nbytes == 400


def test_known_names_cannot_exceed_the_limit_together():
    job = Job()
    for _ in range(4):
        job.step([40])
    assert job.registry.nbytes == 160
    with pytest.raises(ProtocolError, match="needs 480, the limit is 400"):
        job.step([40] * 3)
    assert job.registry.nbytes == 320


def test_pools_add_up_and_hold_their_largest_tensor():
    registry = Registry(1000, 400)
    a, b = (spec_of(name, torch.ones(60), Policy()) for name in "ab")
    registry.register(0, "", [a], True, ("first", -1))
    assert "needs 480" in registry.register(0, "", [b], True, ("second", 0)).error.message
    assert "names no tensor" in registry.register(0, "", [], True, ("third", 999)).error.message
    assert registry.nbytes == 240
