"""Runs a scenario on the CPU and then on the simulated device, as two jobs, and compares them.

A scenario takes a Run and returns tensors. It fails if they differ, if the simulator reports a
fault, or if the host waits for the device more often than a budget allows.
"""

import contextlib
import functools
import os
import sys

import torch
import torch.distributed as dist

from gradsum.worker.tensors import host_buffers
from tests.device.budgets import BUDGETS
from tests.device.habits import HABITS
from tests.e2e.stage import Scenario

WARM_UP = 2  # steps in which gradsum learns the model, and may wait for the device


class Run:
    """One rank's side of a scenario on one device.

    Attributes:
        device: The CPU, or this rank's simulated device.
        folder: An empty directory that the ranks share.
    """

    def __init__(self, stage, device, habit):
        self.stage, self.rank, self.device, self.habit = stage, stage.rank, device, habit
        self.folder = stage.folder / device.type
        self.folder.mkdir(exist_ok=True)

    def draw(self, step, *shape, high=None, rank=None, device=None):
        """Return this rank's normal values for a step, or integers below ``high``."""
        seed = 100 * step + (self.rank if rank is None else rank)
        options = {"generator": torch.Generator().manual_seed(seed), "device": "cpu"}
        values = torch.randint(high, shape, **options) if high else torch.randn(shape, **options)
        return values.to(device or self.device, non_blocking=True)

    def autocast(self):
        """Return the context of a forward pass: autocast, if that is the habit."""
        return torch.autocast(self.device.type, torch.bfloat16, enabled=self.habit.uses_autocast)

    @contextlib.contextmanager
    def budget(self, name, units=1, *, step=WARM_UP):
        """Fail if the block waits for the device more often than ``units`` times a budget."""
        syncs = get_simulator().syncs
        syncs.clear()
        yield
        budget = BUDGETS.get(name)
        if name and step >= WARM_UP and (self.habit.has_nccl or not budget.needs_nccl):
            assert syncs.total() <= units * budget.limit, f"{name}, step {step}: {dict(syncs)}"

    def train(self, optimizer, compute_loss, budget=None, *, steps=5, scaler=None, clip=None):
        """Take steps on ``compute_loss(step)``. ``clip()`` is called before each update."""
        scaler = scaler or torch.amp.GradScaler(self.device.type, enabled=False)
        for step in range(steps):
            with self.budget(budget, step=step):
                optimizer.zero_grad()
                with self.autocast():
                    loss = compute_loss(step)
                scaler.scale(loss).backward()
                if clip:
                    scaler.unscale_(optimizer)
                    clip()
                scaler.step(optimizer)
                scaler.update()

    def init_process_group(self, backend="gloo"):
        """Create torch's default process group, which lasts until the run ends."""
        store = dist.FileStore(str(self.folder / "store"), self.stage.size)
        dist.init_process_group(backend, store=store, rank=self.rank, world_size=self.stage.size)


def device_scenario(*, service="keys", ranks=2, tolerance=1e-5, **variants):
    """Mark a function of a Run as a scenario, once for each variant of its keyword arguments.

    ``tolerance`` is relative to each tensor's largest element. Under autocast, where the CPU and
    the device round different operations to bfloat16, it is at least 5%.
    """

    def mark(function):
        function.scenarios = []
        for variant, options in (variants or {"": {}}).items():
            act = functools.partial(_compare, functools.partial(function, **options), tolerance)
            act.__module__ = function.__module__
            name = f"{function.__name__}-{variant}".rstrip("-")
            function.scenarios.append(Scenario(name, act, ranks, service, 60.0, False, False))
        return function

    return mark


def get_simulator():
    return sys.modules["tests.device.simulator"]  # play.py has imported it before torch


def _forget_earlier_buffers():
    """Keep the rare release of other scenarios' pinned memory out of this one's budgets."""
    pool = host_buffers.shared_staging()
    pool.begin_period()
    pool.drop_unused()
    host_buffers._cache._dropped.clear()


def _compare(function, tolerance, stage):
    simulator, habit = get_simulator(), HABITS[os.environ["SIM_HABIT"]]
    device = torch.device(habit.device_type, stage.rank % 2)
    expected = _run(function, Run(stage, torch.device("cpu"), habit))
    stage.again()
    simulator.faults.clear()
    with contextlib.ExitStack() as stack:
        if habit.uses_side_stream:
            # Unlike ``stream()``, this leaves the current device alone.
            stack.enter_context(simulator.use_side_stream(device))
        _forget_earlier_buffers()
        actual = _run(function, Run(stage, device, habit))
    assert not simulator.faults, dict(simulator.faults)
    assert expected, "the scenario has returned nothing to compare"
    tolerance = max(tolerance, 0.05 * habit.uses_autocast)
    for index, (found, wanted) in enumerate(zip(actual, expected, strict=True)):
        atol = tolerance * float(wanted.abs().max()) if wanted.numel() else 0
        message = functools.partial("tensor {}: {}".format, index)
        torch.testing.assert_close(found, wanted, rtol=0, atol=atol, msg=message)


def _run(function, run):
    torch.manual_seed(0)
    results = [each.detach().cpu().double() for each in function(run)]
    if dist.is_initialized():
        run.stage.meet()
        dist.destroy_process_group()
    return results
