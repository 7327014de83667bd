"""FSDP2's scatters in the background."""

import functools
import signal
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from gradsum.worker.data_parallel.sharded.channel import Channel
from tests.cuda.cases.common import RANK, make_model, train
from tests.gpu import overlap_checks
from tests.gpu.sharded_checks import Data
from tests.support.backward_hooks import tensor_hook

for _habit in overlap_checks.HABITS:
    globals()[_habit] = functools.partial(overlap_checks.check_habit, _habit)


def failed_scatter():
    """The exchange fails once all ranks have stored the zeros of their last layer."""
    model, have_zeros = make_model(), threading.Event()
    for module in model[-1], model:
        fully_shard(module, reshard_after_forward=False)
    kinds = {"foreach": True}, {"foreach": False}, {"fused": True}
    optimizers = [torch.optim.AdamW(model.parameters(), **options) for options in kinds]
    train(model, steps=2)
    shards = list(model.parameters())
    weights = [each.to_local().clone() for each in shards]
    gloo = dist.new_group(backend="gloo")
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the launcher would end this rank first

    def fail(*_):
        assert have_zeros.wait(120)
        raise RuntimeError("planted")

    tensor_hook(model[0], lambda: (dist.barrier(gloo), have_zeros.set()))
    with mock.patch.object(Channel, "reduce", fail), pytest.raises(RuntimeError, match="planted"):
        train(model, optimizers[0], steps=1)
    for optimizer in optimizers:
        with pytest.raises(RuntimeError, match="planted"):
            optimizer.step()
    return all(map(torch.equal, weights, (each.to_local() for each in shards), strict=True))


def different_calls():
    data = Data()
    data.scatter()
    with pytest.raises(RuntimeError) as error:
        data.scatter() if RANK else data.gather()
    return str(error.value)
