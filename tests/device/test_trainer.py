"""The elastic Trainer on simulated GPUs, where Accelerate shards, scales, or wraps nothing."""

import os
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.nodes.survivors import EVALUATING, check_survivor
from tests.nodes.trainers import require_equal, run_trainers
from tests.support import ROOT

SITE = os.pathsep.join(map(str, [Path(__file__).with_name("site"), ROOT, ROOT / "src"]))
WITHOUT_DEVICE = str(ROOT / "src")
FSDP = {"fsdp": True, "load_best_model_at_end": True, "greater_is_better": True}
LONG = pytest.mark.long

pytestmark = pytest.mark.xdist_group("trainer")


@pytest.mark.skipif(not find_spec("trl"), reason="make test-jobs installs TRL")
@pytest.mark.parametrize(
    ("words", "size", "arguments", "tolerance"),
    [
        ("lora", 1, {"fp16": True}, 2e-3),
        pytest.param("", 2, FSDP, 1e-5, marks=LONG),
        pytest.param("lora", 1, FSDP | {"gradient_accumulation_steps": 1}, 1e-5, marks=LONG),
        pytest.param("lora", 2, {"bf16": True}, 2e-2, marks=LONG),
    ],
)
def test_a_drain_and_a_join(tmp_path, words, size, arguments, tolerance):
    (faults := tmp_path / "faults").touch()
    env = {"PYTHONPATH": SITE, "SIM_FAULTS": str(faults), "SIM_LATENCY_US": "200"}
    with run_trainers(tmp_path, words, 2, size, env, max_steps=20, **arguments) as run:
        run.train_to(2)
        run.drain(0)
        run.train_until(1)
        run.join()
        run.train_until(2)
        ends = run.finish()
    assert len(ends) == 2 * size and not faults.read_text()
    require_equal(ends, run.train_stock(2 * size, PYTHONPATH=WITHOUT_DEVICE), tolerance)


@LONG
@pytest.mark.skipif(not find_spec("trl"), reason="make test-jobs installs transformers")
def test_a_sharded_node_saves_and_uploads_without_the_coordinator(tmp_path):
    (faults := tmp_path / "faults").touch()
    env = {"PYTHONPATH": SITE, "SIM_FAULTS": str(faults)}
    check_survivor(tmp_path, "step 6", 2, EVALUATING | {"fsdp": True}, **env)
