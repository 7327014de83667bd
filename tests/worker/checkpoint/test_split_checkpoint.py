"""Checkpoints of models that are split across ranks. Ranks are threads."""

import copy
import io
import os
import shutil
import signal
import subprocess
import sys

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.testing import assert_close

import gradsum
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls import broadcast
from gradsum.worker.data_parallel.local_sgd.frontends import LocalSteps
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.elastic.saved_state import load_parts, save_parts
from gradsum.worker.elastic.state import State
from gradsum.worker.model_parallel.split.guards import guard_state_dicts
from gradsum.worker.model_parallel.split.marking import mark_split
from gradsum.worker.steps.parts import PROCESS_ITEMS
from gradsum.worker.tensors.holders import Holders, set_holders
from tests.support import PROCESS_LIMIT
from tests.worker.sharded_experts import run_ranks

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")
EXACT = {"atol": 0, "rtol": 0}


def build(rank=0, size=1, seed=0, experts=3, blocks=2, stages=True):
    """Return a rank's model: row slices, blocks on one rank each, a tied weight, placeholders."""
    model = nn.Module()
    model.embed, model.head = nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False)
    model.experts, model.norm = nn.Linear(4, experts, bias=False), nn.BatchNorm1d(4)
    model.blocks = nn.ModuleDict({str(i): nn.Linear(4, 4) for i in range(blocks)})
    model.head.weight = model.embed.weight
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        parameter.data.normal_(generator=generator)
    if size == 1:
        return model
    rows = (experts * rank // size, experts * (rank + 1) // size, experts)
    model.experts.weight = nn.Parameter(model.experts.weight.data[rows[0] : rows[1]].clone())
    set_holders(model.experts, "weight", Holders("experts.weight", (rank,), 1, rows))
    if stages:
        for name, block in list(model.blocks.items()):
            for attribute in ("weight", "bias"):
                set_holders(
                    block, attribute, Holders(f"blocks.{name}.{attribute}", (int(name),), 1)
                )
            if rank != int(name):
                block.weight, block.bias = nn.Parameter(torch.zeros(()).expand(4, 4), False), None
        for name, owner in (("embed", 0), ("head", size - 1)):
            set_holders(getattr(model, name), "weight", Holders("embed.weight", (0, size - 1), 1))
            if rank != owner:
                delattr(model, name)
    guard_state_dicts(model, rank)
    return model


def make_parts(model, rates=(0.1, 0.2), order=1, kind=torch.optim.Adam):
    groups = [
        {"params": [p for p in model.parameters() if p.ndim == ndim][::order], "lr": rate}
        for ndim, rate in enumerate(rates, 1)
    ]
    return {"model": model, "optimizer": kind(groups[::order])}


def train(parts, steps=2, target=0):
    for _ in range(steps):
        parts["optimizer"].zero_grad()
        sum((p - target).square().sum() for p in parts["model"].parameters()).backward()
        parts["optimizer"].step()
    return parts


def through_file(value):
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    path = tmp_path_factory.mktemp("saved")

    def work(client):
        parts = train(make_parts(build(client.session.rank, 2)))
        save_checkpoint(client, path, parts | {"step": np.int64(2)})

    run_ranks(2, work)
    return path


@pytest.mark.parametrize("size", [1, 2, 4])
def test_training_continues_on_any_number_of_ranks(saved, tmp_path, size):
    def work(client):
        parts = make_parts(build(client.session.rank, size, seed=1), rates=(9, 9), order=-1)
        assert load_checkpoint(client, saved, parts | {"best": 7}) == {"step": 2, "best": 7}
        save_checkpoint(client, tmp_path, train(parts))
        assert bool(gather_state_dict(client, parts["model"], True)) == (client.session.rank == 0)
        return gather_state_dict(client, parts["model"], False)

    expected = train(make_parts(build()), 4)
    for found in run_ranks(size, work):
        assert_close(found, expected["model"].state_dict())
    plain = make_parts(build(seed=2))
    gradsum.load_checkpoint(tmp_path, **plain)
    assert_close(train(plain)["model"].state_dict(), train(expected)["model"].state_dict())


def test_the_stored_sample_loads(repository):
    parts = make_parts(build(seed=1), rates=(9, 9))
    assert gradsum.load_checkpoint(repository / "tests/samples/checkpoint", **parts) == {"step": 2}
    expected = train(make_parts(build()), 4)
    assert_close(train(parts)["model"].state_dict(), expected["model"].state_dict())


def test_dcp_reads_the_weights(saved):
    model = build(seed=1)
    dcp.load({"model": model}, checkpoint_id=saved)
    assert_close(model.state_dict(), train(make_parts(build()))["model"].state_dict())


@pytest.mark.parametrize("way", ["split", "local steps"])
def test_a_resume_restores_each_ranks_state_exactly(tmp_path, way):
    def work(client, resume):
        rank, size = client.session.rank, client.session.size
        model = build(rank, size if way == "split" else 1, seed=resume, stages=False)
        parts = make_parts(model)
        if way == "split":
            mark_split(client)
            wrap(client, parts["optimizer"], model.named_parameters(), "topk:0.25+ef")
        else:
            _context = LocalSteps(client, model, parts["optimizer"], 2).__enter__()
        parts["schedule"] = torch.optim.lr_scheduler.ExponentialLR(parts["optimizer"], 0.9)
        state = parts["state"] = State(client, dict(parts))
        if resume:
            assert load_checkpoint(client, tmp_path, parts) == {"rank": rank if size == 2 else 0}
            assert state.step == 3
        for step in state.steps(6):
            train(parts, 1, target=rank)["schedule"].step()
            model.norm.running_mean += rank
            if step == 2:
                save_checkpoint(client, tmp_path, parts | {"rank": rank})
        return model.state_dict()

    assert_close(run_ranks(2, lambda c: work(c, 0)), run_ranks(2, lambda c: work(c, 1)), **EXACT)
    if way == "split":
        first, _, last = run_ranks(3, lambda c: work(c, 1))
        assert_close(first["embed.weight"], last["embed.weight"], **EXACT)
    else:
        with pytest.raises(MismatchError, match="other parameter positions"):
            gradsum.load_checkpoint(tmp_path, **make_parts(build(), order=-1))


def test_a_plain_process_restores_generators_and_other_modules(tmp_path):
    gradsum.save_checkpoint(tmp_path, build(), average=build(seed=1).bfloat16())
    expected, average = torch.rand(3), build().bfloat16()
    gradsum.load_checkpoint(tmp_path, build(), average=average)
    assert torch.equal(torch.rand(3), expected)
    assert_close(average.state_dict(), build(seed=1).bfloat16().state_dict(), **EXACT)


@pytest.mark.parametrize(
    ("options", "change", "message"),
    [
        ({"experts": 4}, {}, r"'experts.weight' has shape \(4, 4\) in the model, but \(3, 4\)"),
        ({"blocks": 3}, {}, "has no 'blocks.2.weight'"),
        ({"blocks": 1}, {}, "the model lacks, such as 'blocks.1.bias'"),
        ({}, {"optimizer": torch.optim.SGD}, "is SGD here, but Adam"),
        ({}, {"optimizer": torch.optim.Adam}, "different hyperparameters"),
        ({}, {"second": torch.optim.Adam}, "has no 'second'"),
    ],
)
def test_all_ranks_refuse_another_models_checkpoint(saved, options, change, message):
    def work(client):
        model = build(client.session.rank, 3, **options)
        before = copy.deepcopy(model.state_dict())
        parts = {"model": model} | {name: kind(model.parameters()) for name, kind in change.items()}
        with pytest.raises(MismatchError, match=message):
            load_checkpoint(client, saved, parts)
        assert_close(model.state_dict(), before, **EXACT)

    run_ranks(3, work)


def test_state_that_is_not_by_row_needs_the_same_split(tmp_path):
    def work(client):
        rank = client.session.rank
        parts = train(make_parts(build(rank, 2)))
        weight = parts["model"].experts.weight
        parts["optimizer"].state[weight]["factor"] = torch.full([4], float(rank))
        save_checkpoint(client, tmp_path, parts)
        load_checkpoint(client, tmp_path, parts)
        assert parts["optimizer"].state[weight]["factor"].tolist() == [rank] * 4

    run_ranks(2, work)
    with pytest.raises(MismatchError, match=r"'experts.weight' \(step, factor\)"):
        gradsum.load_checkpoint(tmp_path, **make_parts(build()))


@pytest.mark.parametrize("pattern", ["*-1.distcp", ".metadata"])
def test_truncated_and_missing_files_are_named(saved, tmp_path, pattern):
    (path,) = shutil.copytree(saved, tmp_path, dirs_exist_ok=True).glob(pattern)
    os.truncate(path, path.stat().st_size // 2)
    with pytest.raises(UsageError, match=f"{path.name} is (truncated|damaged)"):
        gradsum.load_checkpoint(tmp_path, build())
    path.unlink()
    with pytest.raises(FileNotFoundError if pattern == ".metadata" else UsageError):
        gradsum.load_checkpoint(tmp_path, build())


def test_a_failed_save_keeps_the_previous_checkpoint(tmp_path):
    def work(client):
        rank = client.session.rank
        parts = {"model": build(rank, 2)}
        save_checkpoint(client, tmp_path, parts | {"step": 1})
        with pytest.raises(UsageError, match="'step' contains an object"):
            save_checkpoint(client, tmp_path, parts | {"step": [2, tmp_path][rank]})
        with pytest.raises(UsageError, match="shared file system"):
            save_checkpoint(client, tmp_path / ("elsewhere" * rank), parts)
        with pytest.raises(UsageError, match=r"not saved all of 'model\.experts"):
            save_checkpoint(client, tmp_path, {"model": build(rank, 3)})
        assert load_checkpoint(client, tmp_path, parts) == {"step": 1}
        save_checkpoint(client, tmp_path, parts)

    run_ranks(2, work)
    assert len(list(tmp_path.glob("*.distcp"))) == 2


KILLED = """
import os, sys, torch
from gradsum import load_checkpoint, save_checkpoint
path, model = sys.argv[1], torch.nn.Linear(1, 1)
for point in range(3):  # before the data, the metadata and the rename reach the disk
    model.bias.data.fill_(1)
    save_checkpoint(path, model, step=1)
    if not (child := os.fork()):
        calls = iter(range(3))
        os.fsync = lambda _: next(calls) == point and os.kill(os.getpid(), 9)
        model.bias.data.fill_(2)
        save_checkpoint(path, model, step=2)
        os._exit(0)
    print(os.waitpid(child, 0)[1], load_checkpoint(path, model)["step"], int(model.bias))
"""


@pytest.mark.long
def test_a_kill_during_a_save_leaves_a_whole_checkpoint(tmp_path):
    output = subprocess.check_output(
        [sys.executable, "-c", KILLED, tmp_path], text=True, timeout=PROCESS_LIMIT
    )
    assert output.splitlines() == [f"{signal.SIGKILL:d} {step} {step}" for step in (1, 1, 2)]


def test_state_dicts_load_only_on_their_own_rank():
    def make(rank, seed=0):
        return make_parts(build(rank, 2, seed, experts=4, stages=False))

    first, same, other = train(make(0)), make(0, 1), make(1)
    state = through_file(save_parts(first, 0, mid_epoch=False))
    load_parts(same, state, 0)
    assert_close(train(same)["model"].state_dict(), train(first)["model"].state_dict(), **EXACT)
    with pytest.raises(UsageError, match=r"rows 0:2 .* but rank 1 holds rows 2:4"):
        load_parts(other, state, 1)
    with pytest.raises(UsageError, match="2 unidentified rows"):
        copy.deepcopy(other["model"]).load_state_dict(dict(state["model"]))
    for target in (other, make_parts(build(experts=4))):
        with pytest.raises(UsageError, match=r"holds experts.weight\[0:2\]"):
            target["optimizer"].load_state_dict(through_file(first["optimizer"].state_dict()))


def test_a_split_model_and_optimizer_take_their_rows_of_full_state_dicts():
    whole, part = train(make_parts(build())), make_parts(build(1, 2, seed=1, stages=False))
    for name in whole:
        part[name].load_state_dict(through_file(whole[name].state_dict()))
    assert_close(train(part)["model"].experts.weight, train(whole)["model"].experts.weight[1:])


def test_a_placeholder_does_not_overwrite_a_weight():
    with pytest.raises(UsageError, match=r"placeholder for 'blocks\.1\.weight'"):
        state = through_file(build(0, 2).state_dict())
        build(1, 2).load_state_dict({"blocks.1.weight": state["blocks.1.weight"]}, strict=False)


def test_a_broadcast_keeps_each_ranks_optimizer_state():
    def work(client):
        parts = train(make_parts(build(client.session.rank, 2, experts=4, stages=False)))
        before = copy.deepcopy(parts["optimizer"].state_dict()["state"])
        broadcast.optimizer_state(client, parts["optimizer"])
        assert_close(parts["optimizer"].state_dict()["state"], before, **EXACT)

    run_ranks(2, work)


def test_dcp_refuses_to_save_a_split_model(tmp_path):
    parts = train(make_parts(build(0, 2, stages=False)))
    weights = parts["model"].state_dict()
    for state in (
        weights,
        {"copy": copy.deepcopy(weights)},
        {"optimizer": parts["optimizer"]},
        {"state": save_parts(parts, 0, mid_epoch=False)},
    ):
        with pytest.raises(dcp.CheckpointException, match=r"treat experts.weight\[0:1\] as"):
            dcp.save(state, checkpoint_id=tmp_path)
    dcp.save(build().state_dict(), checkpoint_id=tmp_path)


def test_a_new_process_item_is_in_both_formats_and_earlier_files_load(tmp_path, monkeypatch):
    parts, loaded = {"model": nn.Linear(2, 2)}, []

    def save(name):
        save_checkpoint(None, tmp_path / name, parts)
        return through_file(save_parts(parts, 0, mid_epoch=False))

    states = {"earlier": save("earlier")}
    monkeypatch.setitem(PROCESS_ITEMS, "new", (lambda _: 7, lambda _, value: loaded.append(value)))
    states["later"] = save("later")
    for name, expected in ("earlier", []), ("later", [7, 7]):
        load_checkpoint(None, tmp_path / name, parts)
        load_parts(parts, states[name], 0)
        assert loaded == expected


def test_a_file_that_one_rank_misses_is_not_taken_for_a_missing_checkpoint(tmp_path):
    class Loader:
        def __init__(self, rank):
            self.rank = rank

        def state_dict(self):
            return {}

        def load_state_dict(self, state):
            if self.rank == 1:
                raise FileNotFoundError("data.bin")

    def work(client):
        parts = {"model": nn.Linear(2, 2), "loader": Loader(client.session.rank)}
        save_checkpoint(client, tmp_path, parts)
        with pytest.raises(OSError, match=r"data\.bin") as caught:
            load_checkpoint(client, tmp_path, parts)
        return caught.type

    assert run_ranks(2, work) == [OSError, FileNotFoundError]
