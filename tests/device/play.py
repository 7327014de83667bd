"""A worker of a runner that has the simulated device, and the habit that SIM_HABIT names."""

import os
import runpy

os.environ["LOCAL_RANK"] = str(int(os.environ["RANK"]) % 2)

from tests.device import simulator
from tests.device.habits import HABITS
from tests.device.simulator import nccl

# A context is reported only when it is created, so one from a preload would hide a fault.
assert not any(map(simulator.lib.sim_has_context, range(2)))
habit = HABITS[os.environ["SIM_HABIT"]]
if habit.has_nccl:
    nccl.install()
if habit.sets_device:
    simulator.module.set_device(int(os.environ["LOCAL_RANK"]))
runpy.run_module("tests.e2e.scenario_worker", run_name="__main__")
