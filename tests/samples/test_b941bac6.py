"""Jobs continue from the stamped, kept and replaced checkpoints that commit b941bac6 wrote."""

import shutil
from pathlib import Path

import pytest
import torch

from gradsum.worker.elastic.checkpoint.autosave_files import list_saves
from gradsum.worker.elastic.lineage import Segment, Stamp
from tests.promises.models import flatten
from tests.samples.v0_6_0.make_loop import train_loop

FOLDER = Path(__file__).with_name("b941bac6")

pytestmark = pytest.mark.usefixtures("node")


@pytest.fixture
def build():
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    from tests.samples.v0_4_0.make_trainer import build

    return build


def copy_sample(name, lost=()):
    return shutil.copytree(FOLDER / name, Path("run"), ignore=lambda *_: lost)


def make_stamp(run, stage, segment):
    return Stamp(run, stage, (Segment(0, segment, (0, 0)),))


def read_kept(folder):
    files = filter(Path.is_file, folder.glob("_kept-1/**/*"))
    return {path.relative_to(folder): path.read_bytes() for path in files}


def test_the_saves_of_a_loop_name_their_runs():
    folder = copy_sample("loop")
    saves = *list_saves(folder), *list_saves(folder / "_kept-1")
    ours, other = make_stamp("ours", 0, "e27fc8b2751f"), make_stamp("other", 0, "79e710f2ea0a")
    found = [(each.position[0], each.checkpoint.stamp) for each in saves]
    assert found == [(3, ours), (6, other), (3, other)]


@pytest.mark.parametrize(
    ("name", "lost", "seed", "step"),
    [("loop", (), 0, 3), ("loop/_kept-1", (), 2, 6), ("loop/_kept-1", (".metadata",), 2, 3)],
    ids=["own", "kept", "kept-previous"],
)
def test_a_resumed_loop_ends_like_an_uninterrupted_one(name, lost, seed, step):
    folder = copy_sample(name, lost)
    first, resumed = train_loop(folder, seed=1)
    _, whole = train_loop("whole", seed)
    assert first == step
    torch.testing.assert_close(flatten(resumed.model), flatten(whole.model))
    assert read_kept(folder) == read_kept(FOLDER / name)


@pytest.mark.usefixtures("build")
def test_the_checkpoints_of_a_trainer_name_their_runs():
    from gradsum.worker.huggingface.disk import describe_checkpoint

    other = make_stamp("other", 1, "d356d70a8a05")
    found = {
        path.name: (each.position[0], each.author, each.stamp)
        for path in copy_sample("trainer").rglob("*checkpoint-*")
        for each in [describe_checkpoint(path)]
    }
    assert found == {
        "checkpoint-2": (2, "ours", None),
        "checkpoint-4": (4, "", None),
        "_replaced-checkpoint-4": (4, "ours", make_stamp("ours", 1, "aa5540113f81")),
        "checkpoint-6": (6, "other", other),
        "checkpoint-8": (8, "other", other),
    }


@pytest.mark.parametrize(
    ("directory", "lost", "seed", "step"),
    [
        ("run", (), 0, 4),
        ("run", ("_replaced-checkpoint-4",), 0, 2),
        ("run/_kept-1", (), 2, 8),
        ("run/_kept-1", ("checkpoint-8",), 2, 6),
    ],
    ids=["replaced", "callback", "kept-last", "kept-earlier"],
)
def test_a_resumed_trainer_ends_like_an_uninterrupted_one(build, directory, lost, seed, step):
    folder = copy_sample("trainer", lost)
    resumed, whole, steps = build(seed=1, workers=3), build(seed, workers=3), set()
    resumed.args.output_dir, whole.args.output_dir = directory, "whole"
    resumed.model.register_forward_hook(lambda *_: steps.add(resumed.state.global_step))
    resumed.train(True)
    whole.train()
    assert steps == set(range(step, 8))
    torch.testing.assert_close(flatten(resumed.model), flatten(whole.model))
    if directory == "run":
        assert read_kept(folder) == read_kept(FOLDER / "trainer")
    else:
        from safetensors.torch import load_file

        final = load_file(Path(directory, "model.safetensors"))
        torch.testing.assert_close(final, whole.model.state_dict())
