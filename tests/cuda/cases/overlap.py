"""FSDP2's scatters in the background. These cases need ``gradsum run --collectives all``."""

import functools
from unittest import mock

import pytest
import torch
from torch.distributed.fsdp import fully_shard

from gradsum.worker.data_parallel.sharded.channel import Channel
from tests.cuda.cases.common import RANK, make_model, train
from tests.gpu import overlap_checks
from tests.gpu.sharded_checks import Data

for _habit in overlap_checks.HABITS:
    globals()[_habit] = functools.partial(overlap_checks.check_habit, _habit)


def failed_scatter():
    model = fully_shard(make_model())
    train(model, steps=2)
    weights = [each.to_local().clone() for each in model.parameters()]
    with mock.patch.object(Channel, "reduce", side_effect=RuntimeError("planted")):
        with pytest.raises(RuntimeError, match="planted"):
            train(model, steps=1)
    for options in {}, {"foreach": False}, {"fused": True}:
        with pytest.raises(RuntimeError, match="planted"):
            torch.optim.AdamW(model.parameters(), **options).step()
    return all(map(torch.equal, weights, (each.to_local() for each in model.parameters())))


def different_calls():
    data = Data()
    data.scatter()
    with pytest.raises(RuntimeError) as error:
        data.scatter() if RANK else data.gather()
    return str(error.value)
