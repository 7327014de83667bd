"""``State.autosave`` in a process that trains alone."""

import numpy as np
import pytest
import torch

import gradsum
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.elastic.checkpoint import storage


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


def build_state(directory, **parts):
    model, sampler = torch.nn.Linear(1, 1), gradsum.ElasticSampler(range(12))
    optimizer = torch.optim.SGD([model.bias], 1.0)
    state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler, **parts)
    state.autosave(directory, every=3)
    return state, torch.utils.data.DataLoader(range(12), 2, sampler=sampler)


def test_the_top_of_a_resumed_epoch_does_not_act_twice(tmp_path, caplog):
    def run(stop):
        state, loader = build_state(tmp_path, total=0, counts=np.zeros(12))
        for _ in state.epochs(3):
            state.optimizer.param_groups[0]["lr"] /= 2
            state.total = 0
            for ids in state.batches(loader):
                if state.step == stop:
                    return None
                state.optimizer.step()
                state.total += 1
                state.counts[ids] += 1
        return state.optimizer.param_groups[0]["lr"], state.counts.tolist()

    run(10)
    assert "left early at step 10: autosave has saved nothing since step 9" in caplog.text
    run(13)
    assert "has then changed" not in caplog.text
    assert run(None) == (1 / 8, [3] * 12)
    assert "after the last step of epoch 1" in caplog.text


def test_a_save_in_the_scripts_own_inner_loop_keeps_the_rest_of_the_epoch(tmp_path):
    def run(stop):
        state, loader = build_state(tmp_path)
        for epoch in state.epochs(3):
            state.sampler.set_epoch(epoch)
            for _ in loader:
                if state.step == stop:
                    return None
                state.optimizer.step()
                state.sampler.advance(2)
                state.step += 1
                state.sync()
        return state.step

    assert [run(10), run(None)] == [None, 18]


def test_what_autosave_cannot_keep_is_named(tmp_path, caplog):
    with pytest.raises(UsageError, match="cannot load"):
        build_state(tmp_path, unknown=slice)
    state, _ = build_state(tmp_path)
    for _ in state.epochs(1):
        state.optimizer.add_param_group({"params": [state.model.weight]})
    assert "autosave cannot save within an epoch" in caplog.text
    with pytest.raises(MismatchError, match="would no longer train 'weight'"):
        build_state(tmp_path)


def test_tensors_of_a_stream_reach_loader_processes_without_descriptors():
    rows = torch.arange(24.0).view(8, 3)
    state = gradsum.State(stream=gradsum.ElasticStream([{"row": row} for row in rows]))
    loader = torch.utils.data.DataLoader(state.stream, 4, num_workers=1, timeout=60)
    assert torch.equal(torch.cat([batch["row"] for batch in state.batches(loader)]), rows)
    assert not rows.is_shared()


@pytest.mark.parametrize("array", [np.array([1, "a"], object), np.ones(2, [("count", "i4")])])
def test_arrays_that_the_script_has_allowed_keep_their_type(tmp_path, array):
    model, allowed = torch.nn.Linear(1, 1), [array.__reduce__()[0], type(array.dtype)]
    with torch.serialization.safe_globals([*allowed, np.ndarray, np.dtype, np.dtypes.Int32DType]):
        gradsum.save_checkpoint(tmp_path, model, array=array)
        loaded = gradsum.load_checkpoint(tmp_path, model)["array"]
    assert (loaded.dtype, loaded.tolist()) == (array.dtype, array.tolist())


def truncate(file):
    file.write_bytes(file.read_bytes()[:200])


def flip_bits(file):
    data = file.read_bytes()
    file.write_bytes(data[:700] + bytes(byte ^ 255 for byte in data[700:1500]) + data[1500:])


@pytest.mark.parametrize("pattern", ["*.distcp", ".metadata"])
@pytest.mark.parametrize("damage", [truncate, flip_bits, lambda file: file.unlink()])
def test_a_damaged_checkpoint_is_skipped_for_the_one_before(tmp_path, caplog, pattern, damage):
    _, weight = train(tmp_path / "whole")
    train(tmp_path, 7)
    assert all(path.is_file() for path in (tmp_path / "whole").iterdir())  # for a script to copy
    damage(next(tmp_path.glob(pattern)))
    assert train(tmp_path) == (list(range(3, 12)), weight)
    assert f"skipping the checkpoint in {tmp_path} for {tmp_path}/.metadata.previous" in caplog.text


def test_the_only_checkpoint_raises_if_it_is_damaged(tmp_path):
    train(tmp_path, 4)
    truncate(next(tmp_path.glob("*.distcp")))
    with pytest.raises(UsageError, match="is truncated"):
        train(tmp_path)


def test_a_directory_whose_files_were_deleted_starts_afresh(tmp_path):
    train(tmp_path, 7)
    for file in filter(lambda path: path.is_file(), tmp_path.iterdir()):
        file.unlink()
    assert train(tmp_path)[0] == list(range(12))


def test_the_newest_of_a_directory_and_its_survivors_is_loaded(tmp_path):
    def load_weight(directory):
        gradsum.load_checkpoint(directory, model := torch.nn.Linear(1, 1))
        return model.weight.item()

    saved = tmp_path / "saved"
    for directory, stop in (saved, 7), (saved / "gradsum-step-3-epoch-0", 4):
        train(directory, stop)
    train(later := tmp_path / "later", 10)
    assert load_weight(saved) not in (
        load_weight(saved / "gradsum-step-3-epoch-0"),
        load_weight(later),
    )
    weight, later = load_weight(later), later.rename(saved / "gradsum-step-9-epoch-1")
    assert load_weight(saved) == weight
    assert train(saved)[0] == [9, 10, 11]
    assert not list(saved.glob("gradsum-step-*"))


def test_a_sum_that_each_epoch_resets_survives_resuming_within_it(tmp_path):
    def train(stop):
        sampler = gradsum.ElasticSampler(range(6))
        state = gradsum.State(sampler=sampler, total=0)
        state.autosave(tmp_path, every=1)
        for _ in state.epochs(1):
            state.total = 0
            for batch in state.batches(torch.utils.data.DataLoader(range(6), sampler=sampler)):
                if state.step == stop:
                    return None
                state.total += int(batch)
        return state.total

    train(4)
    assert train(None) == 15
