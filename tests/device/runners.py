"""Runners whose workers have the simulated device."""

from pathlib import Path

import pytest

from tests.device.habits import HABITS
from tests.e2e.runner import ScenarioRunner
from tests.support import forks


def group_habit(habit, *, forked=True):
    """Return a habit as a parameter. Tests that can share processes go to one pytest worker."""
    group = HABITS[habit].device_type if forked else habit
    return pytest.param(habit, marks=pytest.mark.xdist_group(group))


def create_runner(folder, habit, *, forked=True):
    """Return a runner for the habit of this name."""
    variables = {"SIM_HABIT": habit, "SIM_DEVICE": HABITS[habit].device_type} | forks.WITH_DEVICE
    script = Path(__file__).with_name("play.py")
    return ScenarioRunner(folder, forked=forked, script=script, variables=variables)
