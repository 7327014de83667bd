"""State gets the layout of the receiver's parameters, on another rank and after a resume."""

import copy
import logging
from unittest import mock

import pytest
import torch
from torch import nn

from gradsum.worker.calls import broadcast
from gradsum.worker.data_parallel.local_sgd.frontends import LocalSteps
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from gradsum.worker.steps.state_entry import observe_state_dicts
from gradsum.worker.tensors import layouts
from gradsum.worker.tensors.layouts import match_layout, match_state_dict
from tests.worker import layout_runs as runs
from tests.worker.sharded_experts import run_ranks

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")
either_kernel = pytest.mark.parametrize("fused", [True, False])


@either_kernel
@pytest.mark.parametrize("way", ["broadcast", "start", "handover"])
def test_received_state_continues_the_run(way, fused):
    runs.check_transfer(way, "cpu", fused)


def test_a_fused_optimizer_can_load_the_result_of_broadcast_object():
    runs.check_transfer("object", "cpu", True)


@either_kernel
@pytest.mark.parametrize("way", ["directory", "state"])
def test_a_checkpoint_loads_into_another_layout(way, fused, tmp_path):
    runs.check_resume(way, "cpu", fused, tmp_path)


@pytest.mark.parametrize("cross_barrier", [False, True])
def test_a_rank_without_gradients_gets_them_in_its_layout(cross_barrier):
    runs.check_absent_gradients("cpu", cross_barrier)


def test_blocks_keep_their_layout_on_another_stage():
    runs.check_new_cuts("cpu", True)


def test_waves_resume_in_another_layout(tmp_path):
    runs.check_waves("cpu", tmp_path)


def test_diloco_resumes_with_a_fused_outer_optimizer():
    runs.check_diloco("cpu", False)


@pytest.mark.parametrize("kind", ["Adam", "Adafactor"])
def test_a_parameter_with_gaps_gets_dense_state_and_other_shapes_stay(kind):
    def run_steps(optimizer, parameter, steps):
        for step in steps:
            parameter.grad = torch.arange(12.0).view(3, 4).add(step).sin()
            optimizer.step()
        return parameter.detach()

    def build(values):
        parameter = nn.Parameter(values)
        return getattr(torch.optim, kind)([parameter], lr=0.1), parameter

    def work(client):
        optimizer, parameter = build(torch.ones(4, 6).t()[::2] if client.session.rank else ones())
        run_steps(optimizer, parameter, () if client.session.rank else range(2))
        broadcast.parameters(client, {"weight": parameter.data})
        broadcast.optimizer_state(client, optimizer)
        for value in optimizer.state[parameter].values():
            if value.shape == parameter.shape:
                assert value.stride() == torch.zeros_like(parameter).stride()
        return run_steps(optimizer, parameter, range(2, 4))

    def ones():
        return torch.ones(3, 4)

    torch.testing.assert_close(run_ranks(2, work), [run_steps(*build(ones()), range(4))] * 2)


def test_only_plain_tensors_of_the_parameters_shape_are_copied():
    parameter = nn.Parameter(torch.zeros(3, 2).t())
    values = torch.arange(6).view(2, 3)
    kept = [values.t(), values.to_sparse(), torch.zeros_like(parameter), torch.tensor(1.0), None]
    state = match_layout({"history": [(values,)], "kept": kept}, parameter)
    assert all(new is old for new, old in zip(state["kept"], kept, strict=True))
    ((copied,),) = state["history"]
    assert copied.stride() == (1, 2) and copied.dtype == torch.int64 and copied.equal(values)


def test_a_scripts_own_load_is_changed_only_for_fused_groups():
    model, optimizer = runs.build("cpu", runs.CONTIGUOUS, False)
    runs.train(model, optimizer, range(1))
    saved = optimizer.state_dict()
    _, receiver = runs.build("cpu", runs.CHANNELS_LAST, False)
    assert match_state_dict(receiver, saved, fused_only=True) is saved
    assert not match_state_dict(receiver, saved)["state"][0]["exp_avg"].is_contiguous()
    assert saved["state"][0]["exp_avg"].is_contiguous()
    for custom in ({"inner": saved}, saved | {"param_groups": []}, [saved]):
        assert match_state_dict(receiver, custom) is custom


@pytest.mark.parametrize("options", [{}, {"fused": True}])
def test_a_custom_optimizer_keeps_row_major_state_unless_it_asks(options):
    layouts._warn_of_layout.cache_clear()
    parameter = nn.Parameter(torch.zeros(3, 2).t())
    optimizer = torch.optim.Optimizer([parameter], options)
    saved = optimizer.state_dict() | {"state": {0: {"moment": torch.arange(6.0).view(2, 3)}}}
    with mock.patch.object(logging.getLogger("gradsum.worker"), "warning") as warn:
        moment = match_state_dict(optimizer, saved)["state"][0]["moment"]
    assert moment.tolist() == [[0, 1, 2], [3, 4, 5]]
    assert (moment.stride(), warn.call_count) == (((1, 2), 0) if options else ((3, 1), 1))


@pytest.mark.parametrize("orders", [runs.ORDERS[:2], runs.ORDERS[1::-1]])
def test_a_script_may_convert_its_model_after_it_has_loaded_a_fused_optimizer(orders):
    observe_state_dicts()  # as gradsum.init() does
    old, new = (runs.build("cpu", order, True) for order in orders)
    runs.train(*old, range(2))
    for source, target in zip(old, new, strict=True):
        target.load_state_dict(copy.deepcopy(source.state_dict()))
    is_last = orders[0] == runs.CHANNELS_LAST
    new[0].to(memory_format=torch.channels_last if is_last else torch.contiguous_format)
    runs.assert_weights([runs.train(*new, range(2, 4))], runs.train(*old, range(2, 4)))


@either_kernel
def test_the_own_state_of_a_subclass_keeps_its_layout(fused):
    model, optimizer = runs.build("cpu", runs.CONTIGUOUS, fused)
    runs.train(model, optimizer, range(1))
    saved = optimizer.state_dict()
    saved["state"][0]["average"] = torch.ones(4, 4, 3, 3)
    state = match_state_dict(runs.build("cpu", runs.CHANNELS_LAST, fused)[1], saved)["state"][0]
    assert state["average"].is_contiguous() and not state["exp_avg"].is_contiguous()


class _RowMomentum(torch.optim.SGD):
    """Keeps row-major state of its own, and records whether its gradients are row-major."""

    are_row_major = True

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                self.are_row_major &= parameter.grad.is_contiguous()
                rows = self.state[parameter].setdefault("rows", torch.zeros(parameter.shape))
                rows.view(-1).add_(1)


def test_a_new_cut_keeps_the_layout_of_custom_state():
    def work(client):
        options = {"example": runs.make_batch(0, "cpu"), "loss_fn": nn.functional.mse_loss}
        model = runs.Network("cpu", runs.CHANNELS_LAST)
        pipe = Pipeline(client, model, lambda held: _RowMomentum(held, 0.1), cut=[1], **options)
        pipe.step(*runs.make_batch(0, "cpu"))
        pipe.rebalance(0, stages=2, cut=[3])
        pipe.step(*runs.make_batch(1, "cpu"))
        return {float(state["rows"].mean()) for state in pipe.optimizer.state.values()}

    assert run_ranks(2, work) == [{2.0}, {2.0}]


def test_an_outer_optimizer_that_is_not_fused_gets_row_major_gradients():
    def work(client):
        model, inner = runs.build("cpu", runs.CHANNELS_LAST, False)
        outer = _RowMomentum(model.parameters(), 0.1)
        with LocalSteps(client, model, inner, 2, outer=outer):
            runs.train(model, inner, range(2))
        return bool(outer.state) and outer.are_row_major

    assert run_ranks(2, work) == [True, True]
