"""The tests of a rank's own gradients, repeated on a device."""

import pytest
import torch

from gradsum.errors import UsageError
from gradsum.worker.data_parallel.optimizer.own_gradient import OwnGradient
from tests.device import simulator
from tests.worker.data_parallel import test_own_gradients as on_cpu
from tests.worker.data_parallel.test_own_gradients import (  # noqa: F401
    test_the_mean_arrives_only_with_synchronize,
)


@on_cpu.PATHS
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("write", on_cpu.WRITES)
def test_a_write_is_refused(lanes, pack_bytes, set_to_none, write):
    on_cpu.test_a_write_is_refused(lanes, pack_bytes, set_to_none, write)
    simulator.faults.clear()  # the write may race with the copies, which is why it is an error


@pytest.mark.parametrize("is_written", [True, False])
def test_a_gradient_of_another_stream_is_compared(is_written):
    """Its lazy clone is a real copy, so a write does not move it."""
    grad = torch.ones(4, device=simulator.NAME)
    simulator.module.synchronize()
    own = OwnGradient(grad)
    with simulator.module.stream(simulator.Stream()):
        own.watch(is_fresh=True)
        if is_written:
            grad.data.mul_(2)
        own.end_watch()
    simulator.module.synchronize()
    if is_written:
        with pytest.raises(UsageError, match="weight"):
            own.require_same(grad, "weight")
    else:
        own.require_same(grad, "weight")
