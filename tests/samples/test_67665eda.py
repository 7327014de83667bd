"""Training and jobs continue from the files that commit 67665eda (release 0.3.0) wrote."""

from __future__ import annotations

import json
import shutil
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import gradsum
from gradsum.errors import UsageError
from gradsum.proto.control import Gather, Gathered, Heartbeat, MemberReport
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.journal import encoding
from gradsum.worker.model_parallel.split.guards import watch_for_stage_files
from tests.promises.models import flatten, make_blocks, make_mlp, train
from tests.promises.results import list_differences, run_programs
from tests.samples.successor import Successor
from tests.scheduler.driver import spec

make = import_module("tests.samples.67665eda.make")  # the folder's name is not an identifier

EXPECTED = json.loads((make.FOLDER / "expected.json").read_text())
SAMPLE_BY_PROGRAM = {f"resume_{name}": name for name in EXPECTED} | {
    "resume_pipeline_with_another_cut": "pipeline",
    "resume_stage": "pipeline",
    "resume_ddp_in_smaller_nodes": "ddp",
}

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Any]]:
    return run_programs(make.MODULE, SAMPLE_BY_PROGRAM, tmp_path_factory.mktemp("resumed"))


@pytest.mark.parametrize("program, sample", SAMPLE_BY_PROGRAM.items())
def test_resumed_training_ends_like_the_run_that_saved(
    program: str, sample: str, results: dict[str, list[Any]]
) -> None:
    assert not list(list_differences(EXPECTED[sample], results[program], "rank"))


def test_a_plain_process_resumes_the_checkpoint_of_sharded_nodes() -> None:
    def compute_mean_loss(model: Any, step: int) -> Any:
        return sum(make.compute_loss(model, step, shard) for shard in range(2)) / 2

    model = make_mlp(1)
    optimizer = make.make_adam(model.parameters())
    gradsum.load_checkpoint(make.FOLDER / "fsdp", model, optimizer)
    train(model, optimizer, make.AFTER, compute_mean_loss)
    (expected,) = EXPECTED["fsdp"][0]["weights"].values()
    assert not list(list_differences(expected, flatten(model).tolist(), "weights"))


def test_the_checksum_of_an_index_is_verified(tmp_path: Path) -> None:
    index = shutil.copytree(make.FOLDER / "pipeline", tmp_path / "pipeline") / ".metadata"
    index.write_bytes(index.read_bytes().replace(b"bias", b"bies"))
    with pytest.raises(UsageError, match="checksum is wrong"):
        gradsum.load_checkpoint(index.parent, make_blocks())


@pytest.mark.parametrize("rank", range(2))
def test_the_state_dict_of_a_stage_does_not_make_a_whole_model(rank: int) -> None:
    watch_for_stage_files()  # as init() does
    (model := make_blocks()).load_state_dict(make.load_stage(rank)["model"])
    with pytest.raises(UsageError, match="another pipeline stage"):
        make.compute_loss(model, 0, 0)


@pytest.fixture
def driver(tmp_path: Path) -> Successor:
    """A coordinator on the stored journal, to which all members have reconnected."""
    journal = Path(shutil.copy(make.FOLDER / "journal-nodes", tmp_path))
    driver = Successor(journal, workers=4, min_workers=2, max_workers=6)
    for peer, token in driver.tokens.items():
        report = MemberReport(node=2 if peer in driver.worker_peers else 0)
        driver.send(peer, Heartbeat(token, 3, 1, 0, b"", 0.0, {}, report))
    return driver


def test_the_journal_is_read_to_its_end() -> None:
    data = (make.FOLDER / "journal-nodes").read_bytes()
    contents = encoding.read(data)
    assert (len(contents.records), contents.end) == (28, len(data))


def test_a_coordinator_resumes_a_job_of_nodes(driver: Successor) -> None:
    assert driver.core.phase is JobPhase.RUNNING
    plan = driver.last(b"s0", PlanMessage)
    assert (plan.job, plan.epoch, plan.slice_bytes) == ("ddp", 1, 16 << 20)
    assert plan.members == ((0, 5), (1, 4), (2, 3), (3, 6))
    (machine,) = plan.machines
    assert machine.ranks == (0, 1, 2, 3)
    assert [(r.incarnation, r.data) for r in machine.relays] == [(2, "tcp://127.0.0.1:38299")]
    bucket = spec("ddp0/2.bias..0.weight (4) 2a99214592377be4", 17)
    for peer in driver.worker_peers:
        assert driver.register(peer, 20, spec("new"), bucket) == (3, 1)
        driver.send(peer, Gather(21, "save_checkpoint", 2, b"\x92\xc0\xc0"))
        assert driver.last(peer, Gathered).req == 21, "the others have passed this gather"
    assert not driver.junk()
    assert not driver.over()


def test_a_resumed_job_loses_a_node_whole(driver: Successor) -> None:
    driver.close(b"w3")
    driver.wait(1.5)
    assert driver.last(b"s0", PlanMessage).members == ((0, 5), (1, 4))
    assert not driver.over()
