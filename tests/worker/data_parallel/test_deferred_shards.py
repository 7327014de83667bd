"""Whatever uses a gradient of FSDP2 during the backward pass sees its sum, which is deferred."""

import copy
from contextlib import suppress

import pytest
import torch
import torch.distributed as dist
from torch import nn

from gradsum.errors import PeerLost, UsageError
from gradsum.worker.compat.stack import NO_CONVERSION, find_fsdp_conversion
from gradsum.worker.data_parallel.ddp.deferred_shards import DeferredShards
from tests.support.backward_hooks import HOOKS, tensor_hook

pytestmark = pytest.mark.skipif(torch.__version__ < "2.7", reason="FSDP2 has no all-reduce hook")
OTHERS = 100.0  # what the other machines add to each element


@pytest.fixture(scope="module")
def mesh():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield dist.init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


class Model:
    """Three sharded layers after their first pass. A sum arrives only when it is awaited."""

    def __init__(self, mesh, dtype=None):
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(3, 3) for _ in range(3)))
        plain, self.inputs = copy.deepcopy(self.layers), torch.randn(2, 3, requires_grad=True)
        plain(self.inputs).sum().backward()
        self.wanted = (plain[2].weight.grad.to(dtype) + OTHERS).float()
        self.events, self.error, self.reasons, self._dtype = [], None, [], dtype
        self._deferred = DeferredShards("the remedy", explain=self.reasons.append)
        for index, layer in enumerate(self.layers):
            fully_shard(layer, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=dtype))
            layer.set_all_reduce_hook(lambda buffer, index=index: self._begin(index, buffer))
        fully_shard(self.layers, mesh=mesh)
        self.last = self.layers[2].weight
        self.run_pass()

    def _begin(self, index, buffer):
        def finish():
            self.events.append(f"wait {index}")
            if self.error is not None:
                raise self.error
            alias.add_(OTHERS)

        alias, conversion = buffer.data, NO_CONVERSION
        if self._dtype is not None:
            conversion = find_fsdp_conversion()._replace(has_hook=False)
        self.events.append(f"begin {index}")
        self._deferred.add_sum(self.layers[index], buffer, finish, conversion)

    def run_pass(self, penalty=0.0):
        self.layers.zero_grad()
        self.events.clear()
        (self.layers(self.inputs).sum() + penalty).backward()


@pytest.fixture(params=[None, torch.bfloat16], ids=["plain", "cast"])
def model(mesh, request):
    return Model(mesh, request.param)


@pytest.mark.parametrize("register", HOOKS)
def test_every_kind_of_hook_reads_the_sum(model, register):
    seen = []
    handle = register(model.layers[0], lambda: seen.append(model.last.grad.full_tensor().clone()))
    try:
        model.run_pass()
    finally:
        handle.remove()
    torch.testing.assert_close(seen, [model.wanted])
    torch.testing.assert_close(model.last.grad.to_local(), model.wanted)


def test_only_a_gradient_that_is_used_is_awaited_early(model):
    tensor_hook(model.layers[0], lambda: model.last.grad.sum())
    for _ in range(2):
        model.run_pass()
        assert model.events[-3:] == ["begin 0", "wait 1", "wait 0"]
    assert {type(p.grad) for p in model.layers.parameters()} == {type(model.last)}


def replace(weight, gradient):
    weight.grad = gradient


WRITES = {
    "in place": lambda weight: weight.grad.mul_(2),
    "shard": lambda weight: weight.grad.to_local().mul_(2),
    "data": lambda weight: weight.grad.data.mul_(2),
    "foreach": lambda weight: torch._foreach_mul_([weight.grad], 2),
    "out": lambda weight: torch.add(weight.grad, weight.grad, out=weight.grad),
    "replaced": lambda weight: replace(weight, 2 * weight.grad),
    "copied": lambda weight: replace(weight, copy.deepcopy(weight.grad).mul_(2)),
    "compiled": torch.compile(lambda weight: weight.grad.mul_(2), backend="eager"),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_write_changes_the_sum(model, write):
    tensor_hook(model.layers[0], lambda: WRITES[write](model.last))
    for _ in range(2):
        model.run_pass()
        torch.testing.assert_close(model.last.grad.to_local(), 2 * model.wanted)


def test_an_optimizer_steps_in_the_backward_pass(model):
    optimizer, before = torch.optim.SGD([model.last], 1.0), model.last.to_local().detach().clone()
    tensor_hook(model.layers[0], lambda: (optimizer.step(), optimizer.zero_grad()))
    model.run_pass()
    torch.testing.assert_close(model.last.to_local(), before - model.wanted)
    assert model.last.grad is None


def test_a_gradient_that_is_taken_away_unread_is_the_sum_later(model):
    taken = []
    tensor_hook(model.layers[0], lambda: (taken.append(model.last.grad), replace(model.last, None)))
    model.run_pass()
    torch.testing.assert_close(taken[0].to_local(), model.wanted)


def test_autograd_adds_a_penalty_on_the_shard_to_the_sum(model):
    model.run_pass(penalty=3 * model.last.to_local().sum())
    torch.testing.assert_close(model.last.grad.to_local(), model.wanted + 3)


def test_the_gradients_of_a_failed_pass_are_sums(model):
    tensor_hook(model.layers[0], lambda: 1 / 0)
    with suppress(ZeroDivisionError):
        model.run_pass()
    torch.testing.assert_close(model.last.grad.to_local(), model.wanted)


def test_a_failed_sum_fails_the_read_and_the_pass(model):
    def read():
        with pytest.raises(PeerLost):
            torch.sum(model.last.grad)
        model.error = None

    model.error = PeerLost("planted")
    tensor_hook(model.layers[0], read)
    with pytest.raises(PeerLost):
        model.run_pass()
    assert model.error is None and model.events.count("wait 2") == 1


def test_only_a_pass_that_blocks_says_why(model):
    model.run_pass()
    assert model.events[:3] == ["begin 2", "begin 1", "begin 0"] and not model.reasons
    model.layers(model.inputs).sum().backward()
    torch.testing.assert_close(model.last.grad.to_local(), 2 * model.wanted)
    assert "existing gradients" in model.reasons[-1] and len(set(model.reasons)) == 1
    tensor_hook(model.layers[0], lambda: model.last.grad.sum())
    model.run_pass()
    assert "uses a gradient" in model.reasons[-1]
    model.last.register_post_accumulate_grad_hook(lambda weight: None)
    model.run_pass()
    assert "register_post_accumulate_grad_hook" in model.reasons[-1]


def test_an_unforeseen_change_before_the_cast_is_refused(mesh):
    model = Model(mesh, torch.bfloat16)
    model.layers[2].set_all_reduce_hook(lambda buffer: (model._begin(2, buffer), buffer.mul_(2)))
    with pytest.raises(UsageError, match="the remedy"):
        model.run_pass()


def test_a_division_that_fsdp_adds_later_is_refused(mesh):
    model = Model(mesh)
    model.layers[2].set_force_sum_reduction_for_comms(True)
    model.layers[2].set_gradient_divide_factor(4.0)
    with pytest.raises(UsageError, match="the remedy"):
        model.run_pass()
