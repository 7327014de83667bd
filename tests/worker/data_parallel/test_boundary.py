"""What a node may save after its job has failed within a step, and what it must not."""

import contextlib
import copy
import threading
import time
import weakref
from collections import Counter

import numpy as np
import pytest
import torch
import torch.distributed as dist

import gradsum
from gradsum.errors import GradsumError, StallTimeout
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.compat.c10d import HashStore
from gradsum.worker.elastic import boundary, rescue, value_copies
from gradsum.worker.features.nodes import Node
from gradsum.worker.session.global_session import default


@pytest.fixture(autouse=True)
def _session():
    gradsum.init()
    yield
    gradsum.shutdown()


class Loop:
    """A State whose boundaries are recorded, which a process that trains alone omits."""

    def __init__(self, **values):
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        parts = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler}
        self.state = gradsum.State(**parts, **values)
        self.boundary = self.state._follow_boundaries()
        self._steps = self.state.steps(99)

    def begin_step(self):
        next(self._steps)
        self.boundary.record()
        self.at_boundary = copy.deepcopy(self.model.state_dict()), torch.get_rng_state()
        self.model(torch.randn(4, 2)).square().sum().backward()

    def train(self, steps, before=lambda: None, after=lambda: None):
        for _ in range(steps):
            self.begin_step()
            before()
            self.optimizer.step()
            self.scheduler.step()
            after()
        self.begin_step()
        before()

    def show(self):
        with self.boundary.show() as (position, saved):
            self.shown = copy.deepcopy(self.model.state_dict()), torch.get_rng_state()
            self.rate = self.optimizer.param_groups[0]["lr"]
            return position, saved["gradsum"]["shared"][0]["values"]


def test_a_step_is_rewound_without_touching_the_scripts_objects():
    def advance():
        values["count"].update(a=1)
        values["sum"] += 1
        values["bank"] += 1
        values["array"] += 1
        values["window"][0] = len(values["history"])
        values["history"].append({"loss": 1.0})

    values = {"count": Counter(), "sum": torch.zeros(1), "bank": torch.zeros(1 << 19)}
    values |= {"array": np.zeros(1), "window": [0], "history": [{}] * 1000}
    loop = Loop(values=values)
    loop.train(3, advance)
    loop.optimizer.param_groups[0]["lr"] = 7.0
    live = copy.deepcopy(loop.model.state_dict()), torch.get_rng_state()
    position, saved = loop.show()
    torch.testing.assert_close(loop.shown, loop.at_boundary, rtol=0, atol=0)
    assert (position, loop.rate, saved["scheduler"]["last_epoch"]) == ((3, 0), 0.1 / 8, 3)
    saved = saved["values"]
    assert [saved[name][0] for name in ("sum", "bank", "array")] == [3, 3, 3]
    assert (saved["count"], len(saved["history"])) == ({"a": 3}, 1003)
    assert saved["window"] == [1002]
    torch.testing.assert_close((loop.model.state_dict(), torch.get_rng_state()), live)
    assert (values["sum"], loop.optimizer.param_groups[0]["lr"]) == (4, 7.0)


@pytest.mark.parametrize("has_scheduled", [False, True])
def test_a_step_whose_optimizer_has_stepped_is_completed(has_scheduled, caplog):
    loop = Loop()
    loop.train(3)
    loop.optimizer.step()
    if has_scheduled:
        loop.scheduler.step()
    position, saved = loop.show()
    assert (position, loop.rate, saved["scheduler"]["last_epoch"]) == ((4, 0), 0.1 / 16, 4)
    assert loop.scheduler.last_epoch == 3 + has_scheduled
    assert "step 3 counts as complete" in caplog.text


def test_a_first_step_is_completed_if_it_has_changed_everything():
    loop = Loop(sums={"loss": 0.0})
    loop.train(0)
    loop.optimizer.step()
    require_refusal(loop, "state.scheduler may have yet to step")
    loop.scheduler.step()
    require_refusal(loop, r"has yet to change state.sums\['loss'\]")
    loop.state.sums["loss"] += 1
    assert loop.show()[0] == (1, 0)


def require_refusal(loop, reason):
    with pytest.raises(GradsumError, match=reason):
        loop.show()


def test_a_step_that_has_yet_to_update_a_value_is_not_saved():
    loop = Loop(total=torch.zeros(1))
    loop.train(3, after=lambda: loop.state.total.add_(1))
    loop.optimizer.step()
    require_refusal(loop, "has yet to change state.total")


@pytest.mark.parametrize("alias", [torch.Tensor.detach, lambda tensor: tensor.data])
@pytest.mark.parametrize("has_stepped", [False, True])
def test_weights_that_were_swapped_for_an_evaluation_are_not_saved(alias, has_stepped):
    loop = Loop(bank=torch.zeros(1 << 19))
    loop.train(3)
    if has_stepped:
        loop.optimizer.step()
    else:
        alias(loop.state.bank).add_(1)
        require_refusal(loop, "state.bank has changed within the step")
    for parameter in loop.model.parameters():
        alias(parameter).fill_(7.0)
    require_refusal(loop, "the weights of 'model' have changed")


def test_all_buffers_of_a_large_model_are_rewound():
    norms = torch.nn.Sequential(*(torch.nn.BatchNorm1d(1) for _ in range(400)))
    loop = Loop(norms=norms)
    loop.train(0, lambda: norms(torch.tensor([[1.0], [4.0]])))
    with loop.boundary.show():
        assert {norm.running_var.item() for norm in norms} == {1.0}


def test_large_tensors_that_each_step_replaces_are_not_kept(caplog, monkeypatch):
    monkeypatch.setattr(value_copies, "_BUDGET_BYTES", 1 << 20)
    loop = Loop(average=torch.zeros(1 << 19))
    loop.train(3, after=lambda: setattr(loop.state, "average", loop.state.average + 1))
    assert "a copy would double them" in caplog.text
    old = weakref.ref(loop.state.average.untyped_storage())
    loop.state.average = 0
    assert old() is None


@pytest.mark.parametrize("alias", [torch.Tensor.detach, lambda tensor: tensor.data])
def test_a_step_that_has_yet_to_update_a_moving_average_is_not_saved(alias):
    loop = Loop(average=torch.nn.Linear(1, 1).requires_grad_(False))
    loop.train(3, after=lambda: alias(loop.state.average.bias).add_(1))
    loop.optimizer.step()
    require_refusal(loop, "has yet to change state.average")


def test_a_step_with_one_of_two_optimizer_steps_is_not_saved():
    critic = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), lr=1.0)
    loop = Loop(critic=critic)
    loop.train(3, critic.step)
    require_refusal(loop, "optimizer steps may be missing")


def test_a_scheduler_that_has_stepped_only_once_is_not_stepped():
    loop = Loop()
    loop.train(1)
    loop.optimizer.step()
    require_refusal(loop, "state.scheduler may have yet to step")


def test_weights_that_are_not_finite_are_not_saved():
    loop = Loop()
    loop.train(2)
    loop.model[0].bias.detach().fill_(torch.nan)
    require_refusal(loop, "not finite")


def test_a_value_that_cannot_be_copied_in_time_is_named_and_training_goes_on(caplog, monkeypatch):
    loop = Loop(replay=np.zeros(1 << 18))
    loop.train(2)
    assert caplog.text.count("its survivors cannot save: state.replay is too large") == 1
    require_refusal(loop, "keep it as a tensor")
    monkeypatch.setattr(boundary, "_SLOW_SECONDS", 0.0)
    monkeypatch.setattr(boundary, "_SLOW_SHARE", 0.0)
    loop = Loop()
    loop.train(21)
    require_refusal(loop, "would take")
    monkeypatch.setattr(boundary, "_SLOW_TOTAL", 0.0)
    loop = Loop()
    loop.train(1)
    require_refusal(loop, "would take")


class Disk:
    """The ``Checkpoints`` of one rank, which are directories with the name of their step."""

    def __init__(self, directory, step, pause=0.0):
        self.directory, self.step, self.pause = directory, step, pause

    def find_newest(self):
        return max(((int(path.name), 0) for path in self.directory.glob("[0-9]*")), default=None)

    def show_boundary(self):
        return contextlib.nullcontext((self.step, 0))

    def write_apart(self, siblings, scratch, position):
        time.sleep(self.pause)
        (self.directory / str(position[0])).mkdir(exist_ok=True)


def rescue_together(disks, size):
    stores, written = [HashStore() for _ in disks], {}

    def run(rank):
        siblings = NodeStore(stores[rank // size], Node(rank, size, len(disks)), 60)
        written[rank] = rescue.rescue_state(default.get(), siblings, disks[rank])

    threads = [threading.Thread(target=run, args=(rank,)) for rank in range(len(disks))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    return [written[rank] for rank in range(len(disks))]


def test_one_node_writes_on_a_disk_and_none_an_older_step(tmp_path):
    assert sum(rescue_together([Disk(tmp_path, 5, 0.2) for _ in range(6)], 2)) == 2
    assert rescue_together([Disk(tmp_path, 4)], 1) == [False]
    assert [path.name for path in tmp_path.iterdir()] == ["5"]


def test_a_node_whose_ranks_disagree_writes_nothing(tmp_path, caplog):
    assert rescue_together([Disk(tmp_path, 5), Disk(tmp_path, 6)], 2) == [False, False]
    assert "its ranks disagree: step 5 on rank 0, step 6 on rank 1" in caplog.text
    assert not list(tmp_path.iterdir())


def test_the_claim_of_a_lost_writer_is_taken_over(tmp_path):
    (tmp_path / "_saving-5-0/lost").mkdir(parents=True)
    with rescue.claim_step(tmp_path, 5, lambda: False, 0.1) as scratch:
        assert scratch.parent.name == "_saving-5-1" and not list(scratch.iterdir())
    rescue.remove_claims(tmp_path, 5)
    assert not list(tmp_path.iterdir())


def test_a_rank_that_comes_too_late_does_not_wait():
    store = HashStore()
    for rank in 0, 1:
        with pytest.raises(StallTimeout, match="rank 1 of this node has not reached 'save'"):
            NodeStore(store, Node(rank, 2, 2), 60).gather("save", None, 0.05)


def test_the_first_rank_finds_the_marks_of_all_others():
    store = HashStore()
    first, *others = (NodeStore(store, Node(rank, 3, 6), 60) for rank in (3, 4, 5))
    for other in others:
        assert not first.wait_for_marks("save", 0)
        other.mark("save")
    assert first.wait_for_marks("save", 0) and not first.wait_for_marks("next save", 0)


@pytest.mark.parametrize("may_delete", [False, True])
def test_an_evicted_node_leaves_the_claims_of_others(tmp_path, may_delete):
    (claim := tmp_path / "_saving-4-0").mkdir()
    siblings = NodeStore(HashStore(), Node(0, 1, 1), 60)
    assert rescue.rescue_state(default.get(), siblings, Disk(tmp_path, 5), None, lambda: may_delete)
    assert claim.exists() != may_delete


class Metric:
    """A part that calls a function of any name for its state dict."""

    def __init__(self, call):
        self.call = call
        self.reads = 0

    def state_dict(self):
        self.reads += 1
        self.call()
        return {"count": 1}

    def load_state_dict(self, state_dict):
        raise NotImplementedError


@pytest.mark.parametrize("kind", ["default group", "other group", "only the name"])
def test_a_state_dict_is_refused_if_it_really_calls_a_collective(kind):
    def all_reduce():
        if kind != "only the name":
            dist.all_reduce(torch.ones(1), group=group)

    dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    try:
        group = dist.new_group() if kind == "other group" else None
        loop = Loop(metric=Metric(all_reduce))
        loop.state.sync()
        default.get().features.keep(Node(0, 2, 2))
        loop.train(3)
        if kind == "only the name":
            assert loop.show()[1]["metric"] == {"count": 1}
        else:
            require_refusal(loop, "state.metric.state_dict.. calls a collective")
            reads = loop.state.metric.reads
            loop.train(2)
            assert loop.state.metric.reads == reads
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize(("moved", "position"), [("scheduler", 3), ("optimizer", 4)])
def test_a_scheduler_outside_the_state_is_rewound_or_completed(moved, position):
    loop = Loop()
    loop.state = gradsum.State(model=loop.model, optimizer=loop.optimizer)
    loop.boundary = loop.state._follow_boundaries()
    loop._steps = loop.state.steps(99)
    loop.train(3)
    getattr(loop, moved).step()
    with loop.boundary.show() as (_, saved):
        (record,) = saved["gradsum"]["shared"][0]["schedules"]
        assert record["progress"]["last_epoch",] == position
        assert loop.optimizer.param_groups[0]["lr"] == 0.1 / 2**position
