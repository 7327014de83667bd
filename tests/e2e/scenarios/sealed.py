"""With keys, a group that spans machines gets the right values without any call of Gloo."""

import contextlib
import os
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradsum
from _gradsum_autoload import NODE_VARIABLE
from gradsum.errors import PeerLost, StallTimeout
from tests.e2e.scenarios.backend import group
from tests.e2e.scenarios.verification import verify
from tests.e2e.stage import equal, scenario
from tests.support import general_calls

CPU = torch.device("cpu")


def two_machines(stage):
    """Put the last rank on a machine of its own."""
    folder = stage.folder / f"machine {int(stage.rank == stage.size - 1)}"
    return mock.patch.dict(os.environ, {NODE_VARIABLE: str(folder)})


@contextlib.contextmanager
def without_gloo(process_group=None):
    count = (process_group or dist.group.WORLD)._get_backend(CPU)._get_sequence_number_for_group
    before = count()
    yield
    assert count() == before, "Gloo has run a call"


@scenario(ranks=(2, 3), services=("keys",), limit=60.0)
def every_call_between_machines_is_sealed(stage):
    with two_machines(stage), group(stage):
        for check in general_calls.CHECKS:
            with without_gloo():
                check(CPU)
        pair = dist.new_group([0, stage.size - 1])
        if stage.rank in (0, stage.size - 1):
            with without_gloo(pair):
                dist.broadcast(value := torch.tensor([stage.rank + 1]), 0, pair)
            equal(value.item(), 1)
        with without_gloo():
            model = DistributedDataParallel(torch.nn.Embedding(4, 2, sparse=True))
            model(torch.tensor([stage.rank])).sum().backward()
        expected = (torch.arange(4) < stage.size)[:, None].expand(4, 2) / stage.size
        equal(model.module.weight.grad.to_dense(), expected)


@scenario(ranks=(3,), services=("keys",))
def verify_sends_no_plain_sample(stage):
    line = "3 calls against the general path .* The samples between machines were encrypted.$"
    with two_machines(stage), verify(stage, line), without_gloo():
        dist.all_reduce(torch.ones(5))
        dist.all_reduce(torch.ones(50_000), async_op=True).wait()
        dist.all_reduce(torch.ones(5, dtype=torch.int64))


@scenario(ranks=(3,), services=("keys",))
def a_late_sealed_receive_can_be_awaited_again(stage):
    with two_machines(stage), group(stage):
        value = torch.tensor([stage.rank])
        if stage.rank == 0:
            work = dist.irecv(value)
            with pytest.raises(StallTimeout, match="recv from any rank: timed out"):
                work.wait(timedelta(milliseconds=10))
        stage.meet()
        if stage.rank == 0:
            work.wait()
            equal([value.item(), work._source_rank()], [2, 2])
        elif stage.rank == 2:
            dist.send(value, 0)


@scenario(ranks=(3,), services=("keys",), fails_job=True)
def a_sealed_call_names_a_rank_that_has_left(stage):
    with two_machines(stage), group(stage):
        if stage.rank == 2:
            gradsum.shutdown()
            with pytest.raises(RuntimeError, match=r"has left the job\n.*--no-encrypt"):
                dist.broadcast(torch.ones(1), 2)
        else:
            with pytest.raises(PeerLost, match="rank 2 has exited while rank"):
                dist.broadcast(torch.ones(1), 2)
        stage.meet()
