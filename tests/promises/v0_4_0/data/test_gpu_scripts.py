"""Scripts for GPUs compute what they did with release 0.4.0."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support import ROOT, forks
from tests.support.launch import launch, result_of

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not any(ROOT.glob("build/device-*.so")), reason="make test-device builds the simulated GPU"
    ),
]


def run_on_gpus(script, count, **variables):
    """Run a script that loads the simulator before torch."""
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    variables |= {"SIM_DEVICES": str(count), "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": path}
    variables |= forks.WITH_DEVICE
    return result_of(launch(count, str(Path(__file__).with_name(script)), servers=1, **variables))


def test_deterministic_ddp_rounds_the_mean_of_16_bit_gradients_once():
    inexact = run_on_gpus("half_gradients.py", 4, GRADSUM_DETERMINISTIC="1")
    assert inexact == {"attach": [0, 0], "backend": [0, 0]}


def test_ddp_has_the_results_of_nccl():
    errors = run_on_gpus("ddp_on_gpus.py", 2)
    assert errors == pytest.approx(dict.fromkeys(errors, 0.0), abs=1e-6)
