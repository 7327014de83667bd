"""Runners whose workers have the simulated device."""

from pathlib import Path

from tests.device.habits import HABITS
from tests.e2e.runner import ScenarioRunner

PRELOAD = (
    "tests.device.simulator.nccl",
    "torch._dynamo",
    "torch.distributed.fsdp",
    "pytest",
    *(f"transformers.models.{it}.modeling_{it}" for it in ("bert", "gpt2", "gpt_oss", "mixtral")),
)


def create_runner(folder, habit, *, forked=True):
    """Return a runner for the habit of this name."""
    variables = {"SIM_HABIT": habit, "SIM_DEVICE": HABITS[habit].device_type}
    script = Path(__file__).with_name("play.py")
    return ScenarioRunner(folder, PRELOAD if forked else (), script=script, variables=variables)
