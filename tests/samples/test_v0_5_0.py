"""A loop continues from each of the three saves in an ``autosave`` directory of release 0.5.0."""

import shutil

import pytest
import torch

import gradsum.torch
from tests.promises.models import flatten, make_mlp, make_sgd, train
from tests.samples.v0_5_0 import make

RESCUED = "gradsum-step-7-epoch-1"


@pytest.mark.parametrize(
    ("lost", "step"), [((), 7), ((RESCUED,), 6), ((RESCUED, ".metadata"), 3)], ids=str
)
def test_resumed_training_ends_like_one_process(tmp_path, monkeypatch, lost, step):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    shutil.copytree(make.FOLDER / "loop", "autosave", ignore=lambda *_: lost)
    gradsum.torch.init_node_group("gloo")
    try:
        first, model = make.train_loop("autosave", seed=1)
    finally:
        torch.distributed.destroy_process_group()
        gradsum.shutdown()
    alone = make_mlp()
    train(alone, make_sgd(alone), make.DATA.split(4) * 2, lambda m, x: m(x).square().mean())
    assert first == step
    torch.testing.assert_close(flatten(model), flatten(alone))
