"""What counts as an optimizer step, and how a listener's state is saved."""

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.amp import GradScaler
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)

from gradsum.worker.steps import events
from gradsum.worker.tensors.saved_state import SavedState
from tests.worker.steps.listeners import Chain, Listener, fresh

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


class Derived(torch.optim.Adam):
    def step(self, closure=None):
        return super().step(closure)


class Proxy(torch.optim.Optimizer):
    def __init__(self, parameters):
        self.optimizer = torch.optim.Adam(parameters)

    param_groups = property(lambda self: self.optimizer.param_groups)

    def step(self, closure=None):
        self.optimizer.step(closure)


def fused(parameters):
    return torch.optim.Adam(parameters, fused=True)


KINDS = pytest.mark.parametrize("kind", [torch.optim.Adam, fused, Derived, Proxy, Chain])


@KINDS
def test_each_step_is_reported_once_with_its_scale(kind):
    model, optimizer = fresh(kind)
    listener, scaler, scales = Listener(optimizer), GradScaler("cpu", 8.0), []
    for factor in (1.0, torch.inf, 1.0):
        model.zero_grad()
        scaler.scale(model(torch.ones(2)) * factor).backward()
        scales.append(listener.tracker.read_loss_scale().item())
        scaler.step(optimizer)
        scaler.update()
    optimizer.step()
    assert listener.steps == [(False, 8), (True, 8), (False, 4), (False, None)]
    assert (listener.begun, scales) == (4, [8, 8, 4])


@KINDS
def test_a_step_that_raises_does_not_hide_the_next(kind):
    _, optimizer = fresh(kind)
    listener = Listener(optimizer)
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    optimizer.step()
    assert listener.steps == [(False, None)]


def test_the_scaler_of_another_model_is_ignored():
    _, optimizer = fresh()
    listener, other = Listener(optimizer), GradScaler("cpu")
    other.scale(torch.ones(1))
    optimizer.step()
    assert listener.tracker.read_loss_scale() is None


SAVED = SavedState({"clock": 7}, {"residual": [1.5]})


@pytest.mark.parametrize(("rank", "local"), [(0, SAVED.local), (1, {})])
def test_state_may_be_loaded_before_the_listener_exists(rank, local):
    (_, first), (_, second) = fresh(), fresh()
    _listener = Listener(first, SAVED)
    second.load_state_dict(first.state_dict())
    second.load_state_dict(second.state_dict())  # as accelerate does
    assert Listener(second, rank=rank).state == (SAVED.shared, local)


@pytest.mark.parametrize("option", ["strict", "flatten_optimizer_state_dict", "full_state_dict"])
@pytest.mark.parametrize("saved", [SAVED, None], ids=["with state", "without"])
@pytest.mark.parametrize("early", [True, False], ids=["listener first", "load first"])
def test_state_passes_through_distributed_checkpoint(tmp_path, option, saved, early):
    first, second, options = fresh(), fresh(), StateDictOptions(**{option: True})
    saver = Listener(first[1], saved)
    dcp.save({"o": get_optimizer_state_dict(*first, options=options)}, checkpoint_id=tmp_path)
    loader = early and Listener(second[1], SavedState({"clock": 0}, {}))
    state = {"o": get_optimizer_state_dict(*second, options=options)}
    dcp.load(state, checkpoint_id=tmp_path)
    set_optimizer_state_dict(*second, optim_state_dict=state["o"], options=options)
    assert (loader or Listener(second[1])).state == saved
    assert saver.steps == []


def test_overflow_flags_are_not_read_for_an_optimizer_that_nobody_follows(monkeypatch):
    reads = []
    monkeypatch.setattr(events, "list_overflow_flags", lambda *args: reads.append(args) or [])
    events.observe_scalers("step")
    weight = torch.nn.Parameter(torch.ones(1))
    optimizer, scaler = torch.optim.SGD([weight], lr=1.0), GradScaler("cpu")
    scaler.scale(weight.sum() * float("inf")).backward()
    scaler.step(optimizer)
    assert reads == [] and weight.item() == 1.0
