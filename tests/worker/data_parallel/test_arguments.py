"""A resumed script keeps its arguments, and gets back what its job has drawn or changed."""

import argparse
import copy
import dataclasses
import types
from collections import deque

import numpy as np
import pytest
import torch

from gradsum.errors import UsageError
from gradsum.worker.elastic.handover import Standing
from gradsum.worker.elastic.state import State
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


def save_as_release(state, changed):
    """Return a checkpoint of release 0.9 with these changed paths, or of 0.4 for None."""
    saved = state.state_dict()
    for (entry,) in saved["gradsum"].values():
        del entry["arguments"]
        if changed is not None:
            entry["changed"] = changed
    return saved


@dataclasses.dataclass(frozen=True)
class Options:
    steps: int
    name: str = "same"


@dataclasses.dataclass(slots=True)
class Slots:
    steps: int


KINDS = {
    "number": lambda n: n / 100,
    "flag": lambda n: n == 4,
    "none": lambda n: None if n == 4 else n,
    "dict": lambda n: {"a": {"steps": n}, "same": 1},
    "new key": lambda n: {"same": 1} | ({} if n == 4 else {"steps": n}),
    "text": lambda n: {"path": f"data{n}"},
    "namespace": lambda n: argparse.Namespace(steps=n),
    "nested namespace": lambda n: {"args": types.SimpleNamespace(steps=n)},
    "dataclass": Options,
    "slots": Slots,
    "list": lambda n: list(range(n)),
    "set": lambda n: {n, "a"},
    "deque": lambda n: deque([n]),
    "tuple": lambda n: (1, [n]),
}


@pytest.mark.parametrize("kind", KINDS)
def test_an_argument_of_this_launch_holds(client, kind):
    build = KINDS[kind]
    saved = State(client, {"x": build(4)}).state_dict()
    for number in 8, 8, 9:
        own = build(number)
        state = State(client, {"x": own})
        state.load_state_dict(saved)
        assert own == state.x == build(number)
        saved = state.state_dict()


@pytest.mark.parametrize("kind", [dict, argparse.Namespace])
def test_one_object_holds_arguments_and_progress(run, kind, caplog):
    def work(client, rank):
        saved = None
        for steps in 2, 5:
            args = kind(steps=steps, seen=0, token=f"secret{steps}")
            entries = args if kind is dict else vars(args)
            state = State(client, {"args": args})
            if saved is not None and rank == 0:
                state.load_state_dict(saved)
            for _ in state.steps(entries["steps"]):
                entries["seen"] += 1
            saved = state.state_dict()
        assert state.args is args
        return entries

    assert run(work) == [{"steps": 5, "seen": 5, "token": "secret5"}] * 2
    assert "state.args['steps'] (5 here, 2 in the checkpoint)" in caplog.text
    assert "secret" not in caplog.text


DRAWN = {
    "seed": (1_948_302_771, 402_118_937),
    "time": (1799176159.25, 1799262559.5),
    "ID": ("xkqbzwfa", "pmzeqrtl"),
    "date": ({"name": "run-2027-01-05"}, {"name": "run-2027-01-06"}),
    "order": (list(range(20)), list(range(20))[::-1]),
    "tensor": (torch.ones(1), torch.zeros(1)),
    "array": (np.ones(1), np.zeros(1)),
}


@pytest.mark.parametrize("kind", DRAWN)
def test_what_may_be_drawn_comes_from_the_checkpoint(client, kind, caplog):
    first, second = copy.deepcopy(DRAWN[kind])
    state = State(client, {"x": second})
    state.load_state_dict(State(client, {"x": first}).state_dict())
    assert state.x == first
    assert "State has taken state.x" in caplog.text


def test_what_the_ranks_have_drawn_resumes_in_silence(run, caplog):
    def work(client, rank):
        saved = None
        for launch in 1, 2, 3:
            state = State(client, {"seed": 10 * launch + rank, "noise": torch.randn(2)})
            if saved is not None:
                state.load_state_dict(saved)
                assert state.seed == 10
            state.sync()
            saved = state.state_dict()
        return state.noise.tolist()

    first, second = run(work)
    assert first == second
    assert not caplog.messages


def test_ranks_that_resume_with_different_arguments_take_the_checkpoints(run, caplog):
    def work(client, rank):
        saved = State(client, {"seed": 1, "args": {"seed": 1}}).state_dict()
        state = State(client, {"seed": 2 + rank, "args": {"seed": 2 + rank}})
        state.load_state_dict(saved)
        state.sync()
        return state.seed, state.args

    assert run(work) == [(1, {"seed": 1})] * 2
    assert "in which the ranks differ" in caplog.text


def test_a_value_that_is_assigned_later_comes_from_the_checkpoint(client, caplog):
    first = State(client, {"seed": None})
    first.seed = 1
    state = State(client, {"seed": None})
    state.seed = 2
    state.load_state_dict(first.state_dict())
    assert state.seed == 1
    assert not caplog.messages


def test_the_first_values_of_a_later_state_are_results(client):
    state = State(client, {"best": 9})
    state.load_state_dict(State(client, {"best": 2, "step": 5}).state_dict())
    assert state.best == 2


@pytest.mark.parametrize("constants", [{}, {"steps": 4}])
def test_an_entry_that_both_have_changed_may_be_a_first_measurement(client, constants, caplog):
    first = State(client, {"stats": {"best": 0.1} | constants})
    first.stats["best"] = 0.9
    state = State(client, {"stats": {"best": 0.2} | constants})
    state.load_state_dict(first.state_dict())
    assert state.stats == {"best": 0.9} | constants
    assert "has taken state.stats['best'] (0.2 here, 0.9 in the checkpoint)" in caplog.text


@pytest.mark.parametrize(("changed", "steps"), [(["args['seen']"], 8), (None, 4)])
def test_an_old_checkpoint_says_what_it_can(client, changed, steps):
    saved = save_as_release(State(client, {"args": {"steps": 4, "seen": 3}}), changed)
    state = State(client, {"args": {"steps": 8, "seen": 0}})
    state.load_state_dict(saved)
    assert state.args == {"steps": steps, "seen": 3}


@pytest.mark.parametrize("entry", [{"step": 0}, (0, 9.0), [0]])
def test_an_old_checkpoint_does_not_say_that_a_nested_list_has_grown(client, entry):
    saved = save_as_release(State(client, {"history": [entry] * 3}), [])
    state = State(client, {"history": [entry]})
    state.load_state_dict(saved)
    assert state.history == [entry] * 3


def test_a_rank_that_joins_gets_the_arguments_of_the_job(run, caplog):
    def work(client, rank):
        state = State(client, {"args": {"steps": 4 + rank}})
        state._hand_over(Standing(rank > 0, rank > 0, (0, 0, False), False))
        later = State(client, {"args": {"steps": 9}})
        later.load_state_dict(state.state_dict())
        return state.args["steps"], later.args["steps"]

    assert run(work) == [(4, 9)] * 2


def build(client, rate, is_scheduled=False, **options):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters(), rate, **options)
    parts = {"model": model, "optimizer": optimizer}
    if is_scheduled:
        parts["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    return State(client, parts)


@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_the_optimizer_keeps_the_options_of_this_launch(client, kind):
    state = build(client, kind(0.25), weight_decay=0.0, betas=(0.5, 0.9))
    state.load_state_dict(build(client, kind(0.5)).state_dict())
    (group,) = state.optimizer.param_groups
    assert (group["lr"], group["weight_decay"], group["betas"]) == (0.25, 0.0, (0.5, 0.9))
    assert isinstance(group["lr"], torch.Tensor) == (kind is not float)


def test_all_ranks_refuse_a_new_rate_that_a_scheduler_would_ignore(run):
    def work(client, rank):
        saved = build(client, 0.5, True).state_dict()
        state = build(client, 0.25, True)
        if rank == 0:
            state.load_state_dict(saved)
        state.sync()
        with pytest.raises(UsageError, match="a scheduler continues from the checkpoint's rate"):
            state.optimizer.step()

    run(work)


def test_a_rate_that_may_follow_the_number_of_ranks_is_only_named(client, caplog):
    saved = NaiveCluster(2).run(lambda other: build(other, 0.5, True).state_dict())[0]
    state = build(client, 0.25, True)
    state.load_state_dict(saved)
    state.optimizer.step()
    assert state.optimizer.param_groups[0]["lr"] == 0.5
    assert "['lr'] (0.25 here, 0.5 in the checkpoint) from the checkpoint" in caplog.text


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_a_script_may_set_its_new_rate_after_loading(client, is_scheduled, caplog):
    first = build(client, 0.5, is_scheduled)
    first.optimizer.param_groups[0]["lr"] = 0.4
    state = build(client, 0.25, is_scheduled)
    state.load_state_dict(first.state_dict())
    (group,) = state.optimizer.param_groups
    assert group["lr"] == 0.4
    group.update(dict.fromkeys({"lr", "initial_lr"} & group.keys(), 0.2))
    state.optimizer.step()
    assert not caplog.messages


def build_ordinary(client):
    state = build(client, 0.1, True)
    parts = {
        "best": copy.deepcopy(state.model.state_dict()),
        "weights": torch.randn(3),
        "scale": torch.randn(1, requires_grad=True),
        "stats": {"seen": 0, "loss": float("inf"), "rate": 0.5, "name": None},
        "history": [],
        "patience": 5,
        "empty": torch.zeros(0, 3),
    }
    return State(client, state._parts() | parts)


def train(state, steps):
    for step in state.steps(steps):
        state.optimizer.step()
        state.scheduler.step()
        state.weights += 1
        state.stats.update(seen=step + 1, loss=1 / (1 + step), rate=state.stats["rate"] / 2)
        state.history.append({"step": step})
        state.patience -= 1


@pytest.mark.parametrize("save", [State.state_dict, lambda state: save_as_release(state, None)])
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
        return state.stats["seen"], state.patience, len(state.history)

    assert run(work) == [(6, -1, 6)] * 2
    assert not caplog.messages
