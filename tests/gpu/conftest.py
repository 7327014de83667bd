"""Skips what the simulated device or the fake CUDA lacks.

On the simulated device, a fault in any process fails the test. See tests/device/site.
"""

import os
import sys

import pytest

NEED_A_REAL_GPU = {
    "test_a_cuda_graph_is_captured_while_a_sum_is_on_its_way": "CUDA graphs",
    "test_the_backend_uses_nccl_if_each_rank_has_a_gpu": "NCCL and SyncBatchNorm's kernels",
    "test_the_exchange_uses_nccl_if_each_rank_has_a_gpu": "NCCL",
}
FAKE_CUDA_LACKS = {
    "test_a_table_on_a_device_keeps_its_gradient_sparse": "sparse kernels",
    "test_weights_with_expandable_segments": "expandable segments",
}


def pytest_runtest_setup(item):
    if "FAKE_PYTHON" in os.environ and (reason := FAKE_CUDA_LACKS.get(item.originalname)):
        pytest.skip(f"the fake CUDA has no {reason}")


@pytest.fixture(autouse=True)
def _no_simulated_faults(request, monkeypatch, tmp_path_factory):
    simulator = sys.modules.get("tests.device.simulator")
    if simulator is None:
        yield
        return
    if reason := NEED_A_REAL_GPU.get(request.node.originalname):
        pytest.skip(f"needs real {reason}")
    (log := tmp_path_factory.mktemp("simulator") / "faults").touch()
    monkeypatch.setenv("SIM_FAULTS", str(log))
    simulator.module.synchronize()
    simulator.faults.clear()
    yield
    simulator.module.synchronize()
    faults = [*simulator.faults, *log.read_text().splitlines()]
    assert not faults, "\n".join(faults)
