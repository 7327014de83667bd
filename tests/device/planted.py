"""Planted faults for test_planted_faults.py. They run in the workers of a runner."""

import os
import sys
import warnings

import torch

from tests.device.habits import HABITS
from tests.device.run import device_scenario
from tests.e2e.stage import scenario


def _get_module(run):
    return torch.get_device_module(run.habit.device_type)


def _add_on_side_stream(module, tensor, waits=True, records=True):
    side = module.Stream(tensor.device)
    if waits:
        side.wait_stream(module.current_stream(tensor.device))
    with module.stream(side):
        tensor.add_(1)
    if records:
        tensor.record_stream(side)
    return side


@device_scenario(
    service="plain",
    **{
        name: {"fault": name} for name in ("none", "race", "operand", "result", "budget", "context")
    },
)
def planted(run, fault):
    tensor = run.draw(0, 4)
    if run.device.type == "cpu":
        return [tensor + 1]
    module = _get_module(run)
    side = _add_on_side_stream(module, tensor, waits=fault != "race")
    module.current_stream(run.device).wait_stream(side)
    with run.budget("data_parallel"):
        if fault == "operand":
            tensor = tensor + torch.zeros(4)
        elif fault == "result":
            tensor[2] *= 1.01
        elif fault == "budget":
            tensor.sum().item()
        elif fault == "context":
            torch.zeros(1, device=torch.device(run.device.type, 1 - run.device.index))
    return [tensor]


def _play_planted_scenarios(stage):
    """Return the error of each. Both ranks fail alike, so they can continue."""
    errors = {}
    for each in planted.scenarios:
        try:
            each.act(stage)
            errors[each.name] = None
        except (AssertionError, RuntimeError) as error:
            errors[each.name] = str(error)
        stage.again()
    return errors


def _try_simulator(simulator, device):
    """Return for each bug whether it is noticed, and whether its correct form is."""
    module, x = simulator.module, torch.ones(4, device=device)

    def raises(call):
        try:
            call()
        except RuntimeError, TypeError:
            return True
        return False

    def reports(call):
        module.synchronize()
        simulator.faults.clear()
        call()
        module.synchronize()
        return bool(simulator.faults)

    def synchronizes(call):
        simulator.syncs.clear()
        call()
        return simulator.syncs.total() == 1

    def warns(call):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            module.set_sync_debug_mode("warn")
            call()
            module.set_sync_debug_mode("default")
        return any("called a synchronizing" in str(each.message) for each in caught)

    def use_side_stream(**options):
        return reports(lambda: _add_on_side_stream(module, x.clone(), **options))

    def overwrite_pinned(waits):
        host = torch.ones(4, pin_memory=True)
        x.copy_(host, non_blocking=True)
        if waits:
            module.synchronize()
        host.zero_()
        module.synchronize()

    def reads_garbage(waits):
        host = x.to("cpu", non_blocking=True)
        if waits:
            module.current_stream().synchronize()
        return host.numpy().tolist() != [1] * 4

    def draw(where):
        return raises(lambda: torch.rand(1, device=device, generator=torch.Generator(where)))

    index, other = torch.tensor([0]), torch.device(device.type, 1 - device.index)
    return {
        "CPU operand": [raises(lambda: x + torch.ones(4)), raises(lambda: x + torch.tensor(1.0))],
        "CPU index": [raises(lambda i=i: x.index_select(0, i)) for i in (index, index.to(device))],
        "other device": [raises(lambda d=d: x + x.to(d)) for d in (other, device)],
        "numpy": [raises(x.numpy), raises(x.cpu().numpy)],
        "CPU generator": [draw("cpu"), draw(device)],
        "missing wait": [use_side_stream(waits=False), use_side_stream()],
        "missing record_stream": [use_side_stream(records=False), use_side_stream()],
        "pinned memory reused": [reports(lambda w=w: overwrite_pinned(w)) for w in (False, True)],
        "early read": [reads_garbage(False), reads_garbage(True)],
        "copy to the host": [synchronizes(x.tolist), synchronizes(x.neg)],
        "shape that depends on data": [synchronizes(x.nonzero), synchronizes(x.sign)],
        "sync debug mode": [
            warns(x.tolist),
            warns(module.current_stream().record_event().synchronize),
        ],
    }


@scenario(limit=60.0)
def plant_everything(stage):
    device = torch.device(HABITS[os.environ["SIM_HABIT"]].device_type, stage.rank)
    simulator = sys.modules["tests.device.simulator"]
    # A context is created only once, so the scenarios come first.
    return {"scenarios": _play_planted_scenarios(stage), "bugs": _try_simulator(simulator, device)}
