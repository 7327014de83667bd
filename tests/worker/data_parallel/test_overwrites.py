"""A State names the values that it takes from a script, and no others."""

import argparse
import copy
import re
from collections import deque

import numpy as np
import pytest
import torch

from gradsum.worker.data_parallel.elastic.handover import Standing
from gradsum.worker.data_parallel.elastic.state import State
from tests.worker.naive import NaiveCluster
from tests.worker.naive_nodes import run_nodes


@pytest.fixture(params=["nodes", "workers"])
def run(request):
    def run_ranks(work):
        cluster = NaiveCluster(2)
        if request.param == "nodes":
            return run_nodes(2, work, cluster)
        return cluster.run(lambda client: work(client, client.session.rank))

    return run_ranks


@pytest.fixture
def client():
    return NaiveCluster(1).run(lambda client: client)[0]


def list_names(caplog, verb="overwritten"):
    lines = [text for text in caplog.messages if text.startswith(f"State has {verb}")]
    return sorted(name for text in lines for name in re.findall(r"state\.([^\s,]+)", text))


def save_as_release_0_4(state):
    saved = state.state_dict()
    for (entry,) in saved["gradsum"].values():
        del entry["changed"]
    return saved


class Reader:
    def __init__(self, offset):
        self.offset = offset

    def state_dict(self):
        return {"offset": self.offset}

    def load_state_dict(self, state_dict):
        self.offset = state_dict["offset"]


class DividedReader(Reader):
    def divide(self, place, ranks):
        self.offset = 100 * place


KINDS = {
    "dict": (lambda n: {"a": {"steps": n}, "same": 1}, "x['a']['steps']"),
    "removed key": (lambda n: {n: 1}, "x[8]"),
    "text": (lambda n: {"path": f"data{n}"}, "x['path']"),
    "namespace": (lambda n: {"args": argparse.Namespace(steps=n, call=lambda: 0)}, "x['args']"),
    "list": (lambda n: list(range(n)), "x"),
    "long list": (lambda n: [n] * 5000, "x"),
    "set": (lambda n: {n, "a"}, "x"),
    "deque": (lambda n: deque([n]), "x"),
    "tuple": (lambda n: (1, [n]), "x[1]"),
    "tensor": (lambda n: torch.full((300, 300), n, dtype=torch.bfloat16).T, "x"),
    "scalar tensor": (torch.tensor, "x"),
    "array": (lambda n: np.full(3, n), "x"),
}


@pytest.mark.parametrize("kind", KINDS)
def test_a_load_overwrites_a_constant_with_a_warning(kind, caplog):
    build, name = KINDS[kind]

    def work(client):
        saved = State(client, {"x": build(4)}).state_dict()
        state = State(client, {"x": (own := build(8))})
        state.load_state_dict(saved)
        return [re.sub("0x[0-9a-f]+", "", repr(x)) for x in (own, state.x, build(4))]

    own, held, saved = NaiveCluster(1).run(work)[0]
    assert (own, held) == (saved, saved)
    assert list_names(caplog) == [name]


def build_ordinary(client):
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    parts = {
        "model": model,
        "optimizer": optimizer,
        "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1),
        "best": copy.deepcopy(model.state_dict()),
        "weights": torch.randn(3),
        "center": torch.randn(3),
        "scale": torch.randn(1, requires_grad=True),
        "stats": {"seen": 0, "loss": float("inf"), "rate": 0.5, "name": None},
        "history": [],
        "patience": 5,
        "reader": Reader(0),
        "empty": torch.zeros(0, 3),
    }
    return State(client, parts)


def train(state, steps):
    for step in state.steps(steps):
        state.optimizer.step()
        state.scheduler.step()
        state.weights += 1
        state.center = state.center + 1
        state.stats.update(seen=step + 1, loss=1 / (1 + step), rate=state.stats["rate"] / 2)
        state.history.append({"step": step})
        state.patience -= 1
        state.reader.offset += 1


@pytest.mark.parametrize("save", [State.state_dict, save_as_release_0_4])
def test_an_ordinary_script_starts_resumes_and_rolls_back_in_silence(run, save, caplog):
    def work(client, rank):
        saved = None
        for steps in 2, 4, 6:
            state = build_ordinary(client)
            if saved is not None and (steps == 4 or rank == 0):
                state.load_state_dict(saved)
            train(state, steps - 1)
            kept = copy.deepcopy(save(state))
            train(state, steps)
            state.load_state_dict(kept)
            train(state, steps)
            saved = copy.deepcopy(save(state))
        return state.stats["seen"], state.patience, state.reader.offset

    assert run(work) == [(6, -1, 6)] * 2
    assert not caplog.messages


def test_the_start_hands_out_random_constants_in_silence(run, caplog):
    def work(client, rank):
        parts = {"noise": torch.randn(2, 2), "projections": {"first": np.random.rand(3)}}
        state = State(client, parts)
        list(state.steps(2))
        return state.noise.tolist(), state.projections["first"].tolist()

    first, second = run(work)
    assert first == second
    assert not caplog.messages


def test_a_tensor_that_the_script_replaces_after_a_load_is_not_named(caplog):
    def work(client):
        saved = save_as_release_0_4(State(client, {"center": torch.ones(3)}))
        state = State(client, {"center": torch.full((3,), 2.0)})
        state.load_state_dict(saved)
        state.center = state.center + 1
        client.close()
        return state.center.tolist()

    assert NaiveCluster(1).run(work) == [[2.0] * 3]
    assert not caplog.messages


def test_a_change_is_remembered_by_later_checkpoints(client, caplog):
    state = State(client, {"stats": {"best": 9.0, "steps": 4}})
    state.stats["best"] = 1.0
    for steps in 4, 8:
        saved, state = state.state_dict(), State(client, {"stats": {"best": 9.0, "steps": steps}})
        state.load_state_dict(saved)
    assert list_names(caplog) == ["stats['steps']"]
    assert "(8, now 4)" in caplog.text


@pytest.mark.parametrize("end", ["loop", "steps", "shutdown"])
def test_a_checkpoint_of_release_0_4_is_judged_by_what_the_job_does(client, end, caplog):
    old = {"steps": 4, "token": "secret1", "rate": 0.1, "best": 0.7}
    saved = save_as_release_0_4(State(client, {"args": old}))
    state = State(client, {"args": {"steps": 8, "token": "secret2", "rate": 0.2, "best": 0.0}})
    state.load_state_dict(saved)
    assert list_names(caplog) == ["args['token']"]
    state.args["rate"] /= 2
    if end == "loop":
        list(state.steps(0))
    elif end == "steps":
        for _ in range(100):
            state.sync()
    else:
        del state
        client.close()
    assert list_names(caplog) == ["args['steps']", "args['token']"]
    assert "secret" not in caplog.text


def test_the_start_names_what_the_ranks_have_built_differently(run, caplog):
    def work(client, rank):
        data, rows = torch.full((4, 2), 1.0 + rank), np.full(4, 1.0 + rank)
        args, whole = {"shard": rank, "is_main": not rank, "rate": 0.1}, data.clone()
        parts = {"args": args, "first": data[:2], "rows": rows[:2], "whole": whole}
        parts |= {"reader": Reader(100 * rank), "divided": DividedReader(100 * rank)}
        state = State(client, parts | {"offset": 100 * rank, "copied": data[:2].clone()})
        for _ in state.steps(2):
            state.first, state.copied = state.first + 1, state.copied + 1
        own = args["shard"], data.sum().item(), rows.sum(), whole.sum().item()
        return own, (state.args["shard"], state.reader.offset, state.offset, state.divided.offset)

    assert run(work)[1] == ((0, 12, 6, 8), (0, 0, 0, 100))
    overwritten = ["args['is_main']", "args['shard']", "first", "rows"]
    assert list_names(caplog) == overwritten
    assert list_names(caplog, "replaced") == ["offset", "reader['offset']"]


def test_a_rank_without_a_checkpoint_hears_that_it_loses_its_offset(run, client, caplog):
    earlier = State(client, {"reader": Reader(0), "offset": 0, "left": 5})
    earlier.step, earlier.offset, earlier.reader.offset, earlier.left = 3, 3, 3, 2
    saved = earlier.state_dict()

    def work(client, rank):
        state = State(client, {"reader": Reader(100 * rank), "offset": 100 * rank, "left": 5})
        if rank == 0:
            state.load_state_dict(saved)
        state.sync()
        return state.offset, state.reader.offset, state.left

    assert run(work) == [(3, 3, 2)] * 2
    assert list_names(caplog, "replaced") == ["offset", "reader['offset']"]


def test_a_join_names_only_the_constants(run, caplog):
    def work(client, rank):
        args = {"device": rank, "left": 5}
        state = State(client, {"args": args, "reader": Reader(7)})
        if rank == 0:
            args["left"], state.reader.offset = 2, 9
        state._hand_over(Standing(rank > 0, rank > 0, (0, 0, False), False))
        return args, state.args

    job = {"device": 0, "left": 2}
    assert run(work)[1] == (job, job)
    assert list_names(caplog, "") == ["args['device']"]
