"""Whatever uses a gradient of FSDP2 during the backward pass sees its sum, which is deferred."""

import copy
import weakref
from contextlib import suppress
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

from gradsum.errors import PeerLost, UsageError
from gradsum.worker.compat.fsdp_reduce import find_fsdp_conversion
from gradsum.worker.compat.stack import NO_CONVERSION
from gradsum.worker.data_parallel.fsdp.deferred_shards import DeferredShards
from tests.support.backward_hooks import HOOKS, tensor_hook

OTHERS = 100.0  # what the other machines add to each element


@pytest.fixture(scope="module")
def mesh():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield dist.init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


class Model:
    """Three sharded layers after their first pass. A sum arrives only when it is awaited."""

    def __init__(self, mesh, dtype=None, **options):
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(3, 3) for _ in range(3)))
        plain, self.inputs = copy.deepcopy(self.layers), torch.randn(2, 3, requires_grad=True)
        plain(self.inputs).sum().backward()
        self.wanted = (plain[2].weight.grad.to(dtype) + OTHERS).float()
        self.events, self.error, self.reasons, self._dtype = [], None, [], dtype
        self._deferred = DeferredShards("the remedy", explain=self.reasons.append, **options)
        for index, layer in enumerate(self.layers):
            fully_shard(layer, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=dtype))
            layer.set_all_reduce_hook(lambda buffer, index=index: self._begin(index, buffer))
        fully_shard(self.layers, mesh=mesh)
        self.last = self.layers[2].weight
        self.run_pass()

    def write_sum(self, alias):
        alias.add_(OTHERS)

    def _begin(self, index, buffer):
        def finish():
            self.events.append(f"wait {index}")
            if self.error is not None:
                raise self.error
            self.write_sum(alias)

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
    assert model.events[6:9] == ["begin 2", "begin 1", "begin 0"] and not model.reasons
    tensor_hook(model.layers[0], lambda: model.last.grad.sum())
    model.run_pass()
    assert "uses a gradient" in model.reasons[-1]
    model.last.register_post_accumulate_grad_hook(lambda weight: None)
    model.run_pass()
    assert "register_post_accumulate_grad_hook" in model.reasons[-1]


def own_buffer(gradient):
    flat = gradient.to_local().flatten().clone()
    gradient._local_tensor = flat.view(3, 3)
    return flat


ALIASES = {
    "view": lambda gradient: gradient.to_local(),
    "shard": torch.no_grad()(lambda gradient: gradient.to_local()),
    "detached": lambda gradient: gradient.detach(),
    "data": lambda gradient: gradient.data,
    "array": lambda gradient: gradient.to_local().numpy(),
    "capsule": lambda gradient: torch.to_dlpack(gradient._local_tensor),
    "base": lambda gradient: gradient.to_local()._base,
    "storage": lambda gradient: gradient.to_local().untyped_storage(),
    "buffer": own_buffer,
}


@pytest.mark.parametrize("kind", ALIASES)
def test_a_sum_blocks_while_the_script_holds_an_alias(model, kind):
    held = [model.last.grad, ALIASES[kind](model.last.grad)]
    for turn, second in (2, "wait 2"), (3, "begin 1"):
        model.events.clear()
        model.layers(model.inputs).sum().backward()
        assert model.events[1] == second and len(model.reasons) == 1 and "alias" in model.reasons[0]
        torch.testing.assert_close(held[0].to_local(), turn * model.wanted)
        del held[1:]


@pytest.mark.parametrize("register", HOOKS)
def test_a_hook_reads_the_accumulated_sum(model, register):
    seen, gradient = [], model.last.grad
    with register(model.layers[0], lambda: seen.append(gradient.full_tensor().clone())):
        model.layers(model.inputs).sum().backward()
    torch.testing.assert_close(seen, [2 * model.wanted])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("divisor", [1.0, 3.0, -3.0])
def test_a_late_sum_has_the_bits_of_one_that_blocks(mesh, dtype, divisor):
    values = torch.tensor([0.0, -0.0, 0.0, -0.0, 1e-40, 0.1, torch.inf, -3e38, 1 / 3, 0, -0.0, 7])
    earlier = torch.tensor([[0.0, 0.0, -0.0], [-0.0, 1e-41, 1e-8], [1, -3e38, 0.7]])

    def accumulate(blocks):
        model = Model(mesh, dtype)
        model.write_sum = lambda alias: alias.copy_(values)
        model.layers[2].set_force_sum_reduction_for_comms(True)
        model.layers[2].set_gradient_divide_factor(divisor)
        if blocks:
            model.last.register_post_accumulate_grad_hook(lambda weight: None)
        model.run_pass()
        model.last.grad.to_local().copy_(earlier)
        model.layers[2].bias.grad = None
        model.layers(model.inputs).sum().backward()
        assert (model.events[7] == "wait 2") == blocks
        return [p.grad.to_local().view(torch.int32).tolist() for p in model.layers[2].parameters()]

    assert accumulate(blocks=False) == accumulate(blocks=True)


def test_sums_beside_their_gradients_take_bounded_memory(mesh):
    model = Model(mesh, staging_bytes=2 * 12 * 4)  # half of it holds one layer
    waited = []
    model.inputs.register_hook(lambda _: waited.extend(model.events[6:]))
    model.layers(model.inputs).sum().backward()
    assert waited == ["begin 2", "begin 1", "begin 0", "wait 2"]
    torch.testing.assert_close(model.last.grad.to_local(), 2 * model.wanted)


def test_a_sum_from_the_callback_of_a_second_model_ends_with_the_pass(mesh):
    ends = []
    first, second = Model(mesh, end_pass=lambda: ends.append(1)), Model(mesh)
    second._deferred = first._deferred
    first.layers.set_is_last_backward(False)
    second.layers(first.layers(first.inputs.detach())).sum().backward()
    assert first.events[-2:] == ["begin 0", "wait 0"] and len(ends) == 2
    assert type(first.layers[0].weight.grad) is type(first.last)


def test_a_failed_pass_keeps_no_gradient_that_the_script_has_dropped(model):
    receivers = []  # as a queue of scatters holds them
    add_sum = partial(model._deferred.add_sum, redirect=lambda it: receivers.append(it) or 0)
    model._deferred.add_sum = add_sum
    memory = weakref.ref(model.last.grad.to_local().untyped_storage())
    tensor_hook(model.layers[1], lambda: 1 / 0)
    with suppress(ZeroDivisionError):
        model.layers(model.inputs).sum().backward()
    torch.ones(1, requires_grad=True).backward()  # autograd drops the failed pass
    assert memory() is not None
    model.layers[2].zero_grad()
    assert memory() is None and len(receivers) == 1
    receivers[0](0, torch.ones(12))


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
