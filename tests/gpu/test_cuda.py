"""Two ranks on one or two GPUs; skipped where there is none. `make gpu` runs these."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import gradsum
from benchmarks.harness.gpus import TIME_FACTOR
from tests.support.launch import result_of, run

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device"),
]

FOLDER = Path(__file__).parent


def played(limit: float, script: str, *part: str) -> dict[str, Any]:
    """What rank 0 of 2 has found."""
    launcher = ["-m", "gradsum", "launch", "--standalone", "--nproc-per-node", "2"]
    words = [*launcher, "--servers", "2", "--", sys.executable, str(FOLDER / script), *part]
    done = run([sys.executable, *words], limit * TIME_FACTOR)
    assert done.returncode == 0, done.stdout + done.stderr
    return result_of(done)


def test_cuda_tensors_are_pushed_and_read_in_time_and_train_what_one_process_trains() -> None:
    differences = played(90, "cuda_rank.py")["differences"]
    assert set(differences) == {"optimizer", "cross-barrier", "ddp"}
    assert all(value <= 1e-5 for value in differences.values()), differences


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")
def test_a_rank_makes_no_context_on_the_gpu_of_another() -> None:
    assert played(45, "process_rank.py", "contexts")["gpus"] >= 2


def test_a_cuda_graph_is_captured_while_a_sum_is_on_its_way() -> None:
    assert played(45, "process_rank.py", "capture") == {"captured": True}


def test_a_default_device_of_cuda() -> None:
    found = played(45, "process_rank.py", "default device")
    assert found == {"weights": [-37.5, -37.5]}


def test_the_backend_uses_nccl_if_each_rank_has_a_gpu() -> None:
    assert played(90, "backend_rank.py") == {"nccl": torch.cuda.device_count() >= 2}


def test_a_checkpoint_restores_cuda_weights_optimizer_state_and_generator(tmp_path: Path) -> None:
    models = [torch.nn.Linear(4, 4).cuda() for _ in range(2)]
    saved, loaded = ((model, torch.optim.Adam(model.parameters(), fused=True)) for model in models)

    def step(model: Any, optimizer: Any) -> None:
        model(torch.randn(2, 4, device="cuda")).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    step(*saved)
    gradsum.save_checkpoint(tmp_path, *saved)
    step(*saved)
    gradsum.load_checkpoint(tmp_path, *loaded)
    step(*loaded)
    assert torch.equal(gradsum.full_state_dict(models[1])["weight"], models[0].weight.cpu())


def test_the_exchange_uses_nccl_if_each_rank_has_a_gpu() -> None:
    assert played(90, "exchange_rank.py") == {"nccl": torch.cuda.device_count() >= 2}


def test_sharded_experts_match_one_process() -> None:
    assert played(90, "experts_rank.py", "cuda") == {"experts": 3}


def test_pipelines_match_one_process() -> None:
    assert played(90, "pipeline_rank.py", "cuda") == {"steps": 5}
