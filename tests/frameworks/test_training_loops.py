"""What people train with, over gradsum: torch's own classes, Lightning, accelerate, the Trainer.

Under our launcher and under torchrun. The traces show that the service summed.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.services import start_service
from tests.support import ROOT, forks
from tests.support.daemons import Daemons
from tests.support.launch import launch, result_of, run

FEWEST = 40
"""Sums of a run, at least."""


def script(name: str) -> str:
    return str(ROOT / f"examples/{name}_digits.py")


def summed(folder: Path, sums: int = FEWEST) -> None:
    """Fail unless both workers' traces show so many slices that were pushed and came back."""
    for rank in range(2):
        (file,) = folder.glob(f"worker-{rank}-*.json")
        events = json.loads(file.read_text())["traceEvents"]
        slices = [each for each in events if each.get("cat") == "queue"]
        assert len(slices) >= sums, f"rank {rank}: {len(slices)} slices"


@pytest.mark.long  # the scenarios train the same model in the same ways in every run
@pytest.mark.parametrize("style", ["hook", "backend", "fsdp2"])
def test_torchs_own_classes_train_what_one_process_trains(style: str, tmp_path: Path) -> None:
    done = launch(2, script("torch"), "--style", style, GRADSUM_TRACE=str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr
    found = result_of(done)
    assert found["accuracy"] > 0.95
    assert found["difference"] <= 1e-5
    if style != "fsdp2":  # its gradients are scattered: Gloo's part
        summed(tmp_path)


@pytest.mark.long
def test_fsdp_inside_of_nodes_and_the_service_between_them(tmp_path: Path) -> None:
    done = launch(
        4, script("torch"), "--style", "nodes", "--epochs", "1", GRADSUM_TRACE=str(tmp_path)
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert result_of(done)["difference"] <= 1e-5
    summed(tmp_path, 10)


@pytest.mark.parametrize("framework", ["lightning", "accelerate", "trainer"])
def test_frameworks_train_the_digits(framework: str, tmp_path: Path) -> None:
    done = launch(2, script(framework), GRADSUM_TRACE=str(tmp_path), **forks.WITH_TRAINER)
    assert done.returncode == 0, done.stdout + done.stderr
    assert result_of(done)["accuracy"] > 0.94
    summed(tmp_path)


@pytest.mark.long
def test_expert_parallelism_of_transformers_runs_on_the_backend(tmp_path: Path) -> None:
    worker = str(ROOT / "tests/e2e/transformers_experts_worker.py")
    done = launch(4, worker, servers=1, GRADSUM_TRACE=str(tmp_path), **forks.WITH_TRAINER)
    assert done.returncode == 0, done.stdout + done.stderr
    summed(tmp_path, 10)


def test_trainer_with_sharded_experts_equals_a_single_process(tmp_path: Path) -> None:
    worker = str(ROOT / "tests/e2e/trainer_experts_worker.py")
    for ranks in (1, 2):
        done = launch(ranks, worker, str(tmp_path), servers=1, **forks.WITH_TRAINER)
        assert done.returncode == 0, done.stdout + done.stderr
    print(done.stdout)


def test_trainer_saves_and_resumes_sharded_experts(tmp_path: Path) -> None:
    worker = str(ROOT / "tests/e2e/trainer_checkpoint_worker.py")
    for ranks in (2, 1):
        done = launch(ranks, worker, str(tmp_path), servers=1, **forks.WITH_TRAINER)
        assert done.returncode == 0, done.stdout + done.stderr


def test_lightning_saves_and_resumes_all_experts(tmp_path: Path) -> None:
    done = launch(2, str(ROOT / "tests/frameworks/lightning_experts_worker.py"), str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr


PLAIN_TRAINER = """
import torch, torch.distributed as dist, transformers
import gradsum.torch
from gradsum.examples.trainer_digits import Model
dist.init_process_group("gradsum")
rows = [{"images": torch.randn(1, 8, 8), "labels": torch.tensor(i % 10)} for i in range(80)]
arguments = transformers.TrainingArguments(
    __file__ + ".out", use_cpu=True, per_device_train_batch_size=4, num_train_epochs=2,
    report_to=[], save_strategy="no", remove_unused_columns=False)
model = Model()
transformers.Trainer(model, arguments, train_dataset=rows).train()
gradsum.assert_in_sync(model)
"""


def test_trainer_needs_no_callback_on_the_backend(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PLAIN_TRAINER)
    done = launch(2, str(tmp_path / "train.py"), GRADSUM_TRACE=str(tmp_path), **forks.WITH_TRAINER)
    assert done.returncode == 0, done.stdout + done.stderr
    summed(tmp_path, 20)


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[str]:
    """The address of a service of two servers, for two workers."""
    daemons = Daemons(tmp_path)
    try:
        place = start_service(daemons, "plain", 2)
        assert place.coordinator is not None
        yield place.coordinator
        assert not daemons.complaints()
    finally:
        daemons.close()


@pytest.mark.parametrize(
    "name",  # the Trainer is made of accelerate, Lightning of torch's classes
    [
        pytest.param("torch", marks=pytest.mark.long),
        pytest.param("accelerate", marks=pytest.mark.long),
        pytest.param("lightning", marks=pytest.mark.long),
        "trainer",
    ],
)
def test_under_torchrun_the_coordinators_address_is_all_it_takes(
    name: str, coordinator: str, tmp_path: Path
) -> None:
    words = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    done = run(
        [*words, script(name)],
        GRADSUM_COORDINATOR=coordinator,
        GRADSUM_TRACE=str(tmp_path),
        **forks.WITH_TRAINER,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert result_of(done)["accuracy"] > 0.94
    summed(tmp_path)
