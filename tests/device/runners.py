"""Runners whose workers have the simulated device."""

from pathlib import Path

import pytest

from tests.device.habits import HABITS
from tests.e2e.runner import ScenarioRunner
from tests.support import forks


def group_habit(habit):
    """Return a habit as a parameter. Tests that share processes go to one pytest worker."""
    return pytest.param(habit, marks=pytest.mark.xdist_group(habit))


def create_runner(folder, habit):
    """Return a runner for the habit of this name."""
    variables = {"SIM_HABIT": habit, "SIM_DEVICE": HABITS[habit].device_type} | forks.WITH_DEVICE
    script = Path(__file__).with_name("play.py")
    return ScenarioRunner(folder, script=script, variables=variables)
