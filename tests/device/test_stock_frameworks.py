"""The Trainer and Lightning under ``gradsum run``, beside stock NCCL on the simulated device."""

from importlib.util import find_spec

import numpy as np
import pytest

from tests.device.cluster import run_job

TOLERANCES = {
    "lightning-ddp-plain": 1e-5,
    "lightning-ddp-hook": 2e-3,
    "trainer-ddp-plain": 2e-2,
    "trainer-ddp-hook": 2e-2,
    "trainer-fsdp-plain": 2e-2,
}
"""Relative to the largest change of a weight. The Trainer computes in bfloat16."""


@pytest.mark.long
@pytest.mark.timeout(2000)
@pytest.mark.skipif(not find_spec("trl"), reason="make test-frameworks installs the libraries")
def test_weights_equal_those_of_stock_nccl(tmp_path):
    job = run_job(tmp_path / "run", "run", 2, TOLERANCES, 900.0)
    assert job.exit_codes == [0, 0], job.log[-8000:]
    stock = run_job(tmp_path / "stock", "attach", 2, [f"stock-{it}" for it in TOLERANCES], 900.0)
    for case, tolerance in TOLERANCES.items():
        (ours, *others), wanted = job.read(case), stock.read(f"stock-{case}")[0]
        assert all(rank["weights"] == ours["weights"] for rank in others), case
        assert ours["scatters"] > 0 and ours["to_host"] > wanted["to_host"], case
        change = np.abs(np.subtract(wanted["weights"], wanted["before"])).max()
        error = np.abs(np.subtract(wanted["weights"], ours["weights"])).max()
        print(f"{case}: weights differ by {error:.2g}, and have changed by {change:.2g}")
        assert error < tolerance * change, case
    assert "sums block" not in job.log and "take the relay" not in job.log
