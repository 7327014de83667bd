"""The tests of a rank's own gradients, repeated on a device."""

import pytest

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
