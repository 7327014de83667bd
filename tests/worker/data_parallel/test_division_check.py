"""``--divide-last`` first tries whether the reducer divides by the size of its group."""

import logging
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from gradsum.worker.data_parallel.backend import late_division


@pytest.fixture
def ddp():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    dist.destroy_process_group()


def choose_group(ddp, size):
    turns = iter(range(9))
    session = SimpleNamespace(rank=0)
    client = SimpleNamespace(session=session, turn=lambda what: next(turns))
    division = late_division.LateDivision(client, size, mock.Mock())
    return {division._choose_group(ddp) is None for _ in range(2)}


@pytest.mark.parametrize("size", [3, 6, 7, 1000])
@pytest.mark.parametrize("mode", [torch.enable_grad, torch.no_grad, torch.inference_mode])
def test_this_reducer_divides_by_the_size_of_its_group(ddp, size, mode):
    with mode():
        assert choose_group(ddp, size) == {False}


def test_a_script_that_wraps_the_backward_pass_does_not_see_the_check(ddp):
    with mock.patch.object(torch.autograd, "backward") as backward:
        assert choose_group(ddp, 3) == {False}
    assert not backward.called


def keep_divisor(model, group):
    """Act like a reducer that divides by the size of its first group, and sums in the new one."""
    model.reducer._update_process_group(group)
    future = torch.futures.Future()
    future.set_result([torch.tensor([model.process_group.size()], dtype=torch.float32)])
    work = torch._C._distributed_c10d._create_work_from_future(future)
    model.reducer._set_forward_pass_work_handle(work, False)


@pytest.mark.parametrize("change", [keep_divisor, lambda model, group: model.reducer.gone])
def test_another_reducer_keeps_its_group(ddp, change, caplog):
    logger = late_division.log
    with (
        mock.patch.object(late_division, "set_reducer_group", change),
        mock.patch.object(logger, "handlers", [caplog.handler]),
        mock.patch.object(logger, "propagate", False),
        caplog.at_level(logging.INFO, logger.name),
    ):
        assert choose_group(ddp, 3) == {True}
    (line,) = caplog.messages
    assert "has not given the mean" in line


def test_the_check_passes_under_compiled_autograd():
    from torch._dynamo import compiled_autograd

    with compiled_autograd._enable(lambda graph: graph):
        assert late_division._computes_mean(3)
