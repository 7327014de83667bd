"""Makes the workers of ``gradsum doctor --device`` see one device, on which checks go wrong."""

import os
import sys

import torch

from gradsum.deploy.inspect.device import front_ends
from tests.device import simulator

sys.modules["transformers"] = None  # the wheel does not require it
simulator.module.device_count = lambda: 1
os.environ["SIM_FAULTS"] = os.devnull  # both ranks have a context on that device


def plant(name, change):
    original = front_ends.FRONT_ENDS[name]

    def train(trial):
        if trial.device.type != "cpu" and os.environ["RANK"] == "1":
            take_steps = trial.take_steps
            trial.take_steps = lambda step, seed: take_steps(lambda x: step(change(x)), seed)
        return original.train(trial)

    front_ends.FRONT_ENDS[name] = original._replace(train=train)


def wait_three_times(batch):
    batch.sum().item()
    simulator.module.current_stream().record_event().synchronize()
    simulator.module.synchronize()
    return batch


plant("optimizer", lambda batch: batch * 1.01)
plant("cross-barrier", wait_three_times)
plant("pipeline", lambda batch: batch + torch.zeros(batch.shape))
