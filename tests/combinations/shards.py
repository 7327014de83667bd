"""``--collectives all`` under every practice, beside relays, sites and ``--compare``.

DDP's buckets are reduce-scattered and gathered, as a sharded optimizer does it. Each rank counts as
a machine, and two ranks give the bits of an all-reduce.
"""

import os
from unittest import mock

import torch
import torch.distributed as dist

from gradsum.worker.data_parallel.backend import sharded_calls
from gradsum.worker.steps.traffic import traffic
from tests.combinations import worker
from tests.combinations.cases import Case
from tests.combinations.practices import SCRIPTS
from tests.combinations.ways import WAYS, Backend

CASES = [
    Case("backend", "none", practice, topology)
    for topology in ("direct", "relay", "site")
    for practice, script in SCRIPTS.items()
    if topology == "direct" or not script.elastic
]
QUICK = [case for case in CASES if "+" in case.practice and case.topology == "direct"]
QUICK += [Case("backend", "none", "plain", "site")]


def average_in_shards(_, bucket):
    flat = bucket.buffer()
    full = torch.nn.functional.pad(flat / 2, (0, flat.numel() % 2))
    shard = full.view(2, -1)[dist.get_rank()]
    dist.reduce_scatter_tensor(shard, full, async_op=True)
    future = dist.all_gather_into_tensor(full, shard, async_op=True).get_future()
    return future.then(lambda done: flat.copy_(done.value()[0][: flat.numel()]))


class Sharded(Backend):
    def set_up(self):
        super().set_up()
        self.script.forward.register_comm_hook(None, average_in_shards)


def run_case(stage):
    before, compares = traffic.carried, str(int(stage.name.endswith("site")))
    with (
        mock.patch.dict(os.environ, GRADSUM_COLLECTIVES="all", GRADSUM_COMPARE=compares),
        mock.patch.dict(WAYS, backend=Sharded),
        mock.patch.object(sharded_calls, "identify_place", lambda: bytes([stage.rank])),
        mock.patch.object(sharded_calls, "MIN_GATHER_BYTES", 1),
    ):
        stage.again()
        result = worker.run_case(stage)
    assert "refusal" in result or traffic.carried > before
    return result


def make_scenario(case):
    return worker.make_scenario(case)._replace(name=f"shards-{case.id}", act=run_case)


run_case.scenarios = [make_scenario(case) for case in CASES]
