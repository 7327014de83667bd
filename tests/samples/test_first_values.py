"""A State's checkpoint gives a new launch its schedule, and leaves it its arguments."""

import pytest
import torch

from tests.samples.first_values import make


@pytest.mark.parametrize("name", ["state.pt", "state-hold.pt", "state-0.9.0.pt"])
def test_a_longer_launch_continues_the_schedule(name):
    _, args, rates = make.train(6, torch.load(make.FOLDER / name, weights_only=True))
    assert args == {"steps": 6, "seen": 6}
    assert rates == pytest.approx([0.07, 0.06, 0.05])
