"""``State.autosave`` in a process that trains alone."""

import pytest
import torch

import gradsum
from gradsum.errors import UsageError
from gradsum.worker.checkpoint import storage


@pytest.fixture(autouse=True)
def _session():
    gradsum.init()
    yield
    gradsum.shutdown()


def train(directory, stop=None, window=1):
    """Return the steps taken, and the weights."""
    torch.manual_seed(0)
    model, steps = torch.nn.Linear(1, 1), []
    optimizer = torch.optim.AdamW(model.parameters())
    sampler = gradsum.ElasticSampler(data := torch.arange(12.0)[:, None])
    loader = torch.utils.data.DataLoader(data, 2, sampler=sampler)
    state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler)
    state.autosave(directory, every=3)
    for _ in state.epochs(2):
        for batch in state.batches(loader):
            if state.step == stop:
                return None
            model(batch + torch.rand(1)).square().sum().backward()
            if (state.step + 1) % window == 0:
                optimizer.step()
                optimizer.zero_grad()
            steps.append(state.step)
    return steps, model.weight.item()


@pytest.mark.parametrize(("stop", "window", "saved"), [(5, 1, 3), (7, 1, 6), (5, 2, 4)])
def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path, stop, window, saved):
    _, weight = train(tmp_path / "whole", window=window)
    train(tmp_path, stop, window)
    assert train(tmp_path, window=window) == (list(range(saved, 12)), weight)
    assert train(tmp_path, window=window) == ([], weight)


def test_a_save_that_never_commits_leaves_the_previous_checkpoint(tmp_path, monkeypatch):
    train(tmp_path, 4)
    with monkeypatch.context() as patch:
        patch.setattr(storage, "commit", lambda *_: None)
        expected = train(tmp_path)
    assert train(tmp_path) == expected and expected[0][0] == 3


def test_a_part_may_be_named_autosave():
    state = gradsum.State(autosave=5)
    assert list(state.steps(2)) == [0, 1] and state.autosave == 5


def test_autosave_inside_the_loop_is_refused(tmp_path):
    state = gradsum.State()
    state.sync()
    with pytest.raises(UsageError, match="after the training loop had begun"):
        state.autosave(tmp_path)
