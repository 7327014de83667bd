"""The setting ``divide_last`` with stock DDP on the backend. All sums of gradients are exact."""

from __future__ import annotations

import contextlib
import copy
import math
import pickle
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel as DDP

import gradsum.torch
from gradsum.errors import GradsumError
from gradsum.system.garbage import collect_garbage
from gradsum.worker.data_parallel.backend import same_scales
from tests.e2e.scenarios.backend import group
from tests.e2e.stage import Stage, close, equal, scenario
from tests.support.process_groups import KEPT

WIDTH = 301


class Weights(nn.Module):
    """The gradient of each parameter that is used equals the input."""

    def __init__(self, *dtypes):
        super().__init__()
        self.parts = nn.ParameterList(
            torch.zeros(WIDTH, dtype=dtype) for dtype in dtypes or [torch.float32] * 2
        )

    def forward(self, values, used=None):
        return sum((part * values).real.sum() for part in list(self.parts)[:used])


def draw(rank, step=0):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return torch.randint(-80, 80, (WIDTH,), generator=generator).float()


def add(ranks, step=0):
    return sum(draw(rank, step) for rank in ranks)


def compute_gradients(model, *inputs):
    model.zero_grad()
    model(*inputs).backward()
    return [parameter.grad for parameter in model.parameters()]


def check_steps(stage, model, ranks=range(3)):
    for step in range(3):
        for gradient in compute_gradients(model, draw(stage.rank, step)):
            equal(gradient, add(ranks, step).to(gradient.dtype) / len(ranks))


@contextlib.contextmanager
def dividing_last(stage, *, differs_later=False):
    """Open a group in which a needless wait for a rank's vote exceeds the scenario's limit.

    Only if a rank ``differs_later`` from buckets that have been divided last, it waits in vain.
    """
    with (
        mock.patch.object(same_scales, "_BUCKET_PATIENCE", 3600.0),
        mock.patch.object(same_scales, "_PLAIN_PATIENCE", 0.05 if differs_later else 3600.0),
        group(stage),
    ):
        yield


@scenario(ranks=(3,), limit=60.0)
def divide_last_rounds_once_with_the_options_of_ddp(stage: Stage) -> None:
    with dividing_last(stage):
        for option in "static_graph", "gradient_as_bucket_view", "find_unused_parameters":
            model = DDP(Weights(), bucket_cap_mb=0.001, **{option: True})
            check_steps(stage, model)
        equal(compute_gradients(model, draw(stage.rank), stage.mine(2, 1, 2))[1], add([0, 2]) / 3)
        equal(compute_gradients(model, draw(stage.rank), 1)[1], None)
        with model.no_sync():
            compute_gradients(model, draw(stage.rank, 1))
        model(draw(stage.rank)).backward()
        equal(model.module.parts[0].grad, (add(range(3)) + add(range(3), 1)) / 3)
        check_steps(stage, copy.deepcopy(model))
        assert b"gradsum" not in pickle.dumps(model)
        equal(model.process_group.size(), 3)
        reference = weakref.ref(model)
        del model
        collect_garbage()
        assert reference() is None


@scenario(ranks=(3,))
def divide_last_with_all_kinds_of_gradients(stage: Stage) -> None:
    with dividing_last(stage):
        mixed = DDP(Weights(torch.float32, torch.float16, torch.bfloat16, torch.float64))
        check_steps(stage, mixed)
        for index, value in (0, 2.0**127), (1, 2.0**15), (2, 2.0**127), (0, math.inf):
            gradients = compute_gradients(mixed, torch.full((WIDTH,), value))
            equal(gradients[index].unique().tolist(), [value])
        halves = DDP(Weights(torch.float16))
        tiny = torch.full((WIDTH,), 2.0**-23)  # a quarter would round to zero
        equal(compute_gradients(halves, tiny)[0].unique().tolist(), [3 * 2.0**-24])
        both = DDP(Weights(torch.float32, torch.complex64))
        equal(compute_gradients(both, draw(stage.rank))[1].real, add(range(3)) / 3)
        table = DDP(nn.Embedding(2, WIDTH, sparse=True))
        (table(torch.tensor([stage.rank % 2])) * draw(stage.rank)).sum().backward()
        equal(table.module.weight.grad.to_dense(), torch.stack([add([0, 2]), add([1])]) / 3)


@scenario(ranks=(3,))
def divide_last_with_uneven_inputs(stage: Stage) -> None:
    with dividing_last(stage, differs_later=True):
        check_steps(stage, model := DDP(Weights()))
        for is_static in True, False, True, False:
            with model.join(divide_by_initial_world_size=is_static):
                for step in range(stage.rank):
                    active = range(step + 1, 3)
                    expected = add(active, step) / (3 if is_static else len(active))
                    equal(compute_gradients(model, draw(stage.rank, step))[0], expected)
        with model.join(enable=False):
            check_steps(stage, model)
        model = DDP(Weights())  # rank 0 joins before its first forward pass
        for is_static in True, False:
            with model.join(divide_by_initial_world_size=is_static):
                if stage.rank:
                    expected = add([1, 2]) / (3 if is_static else 2)
                    equal(compute_gradients(model, draw(stage.rank))[0], expected)
        with Join([first := DDP(Weights()), model]):  # only the first gets a new divisor
            for each in first, model:
                equal(compute_gradients(each, draw(stage.rank))[0], add(range(3)) / 3)


@scenario(ranks=(3,))
def divide_last_with_passes_outside_of_the_reducer(stage: Stage) -> None:
    values, mean = draw(stage.rank), add(range(3)) / 3
    with dividing_last(stage):
        model, hooked = DDP(Weights()), DDP(Weights())
        if stage.rank == 0:
            with hooked.no_sync():
                hooked(values)
        hooked.register_comm_hook(None, allreduce_hook)
        for rank in range(3):  # buckets of one size, of which every other divides last
            close(compute_gradients(hooked, values)[0], mean, 2e-5)
            if stage.rank == rank:
                with torch.no_grad():
                    model(values)
                equal(compute_gradients(model.module, values)[0], values)
            model.zero_grad()
            model.forward(values).backward()
            equal(model.module.parts[0].grad, mean)
        first, second = (weights := Weights()).parts
        delayed = [("parts.1", second)]
        model = DDP(weights, delay_all_reduce_named_params=delayed, param_to_hook_all_reduce=first)
        for _ in range(2):
            compute_gradients(model, values)
            dist.barrier()  # DDP does not wait for the delayed sum
            equal(first.grad, mean)
            close(second.grad, mean, 2e-5)


@scenario(ranks=(3,))
def divide_last_leaves_hooks_to_the_script(stage: Stage) -> None:
    def count(calls, bucket):
        calls.append(bucket.index())
        return allreduce_hook(None, bucket)

    def sum_in_reducer(model, bucket):  # as torch's hook for optimizers in the backward pass
        return model.reducer._run_allreduce_hook(bucket).then(lambda done: done.value()[0] / 3)

    with dividing_last(stage):
        for is_late in False, True:
            own, builtin, attached = models = [DDP(Weights()) for _ in range(3)]
            for model in models if is_late else ():
                check_steps(stage, model)
            own.register_comm_hook(calls := [], count)
            close(compute_gradients(own, draw(stage.rank))[0], add(range(3)) / 3, 2e-5)
            equal(calls, [0])
            builtin._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
            gradient, _ = compute_gradients(builtin, draw(stage.rank))
            close(gradient, add(range(3)) / 3, 2e-5)
            gradsum.torch.attach(attached)
            check_steps(stage, attached)
        check_steps(stage, model := DDP(Weights()))
        model.register_comm_hook(weakref.proxy(model), sum_in_reducer)
        check_steps(stage, model)
        loss = (model := DDP(Weights()))(draw(stage.rank))
        model.register_comm_hook(weakref.proxy(model), sum_in_reducer)  # between the two passes
        loss.backward()
        equal(model.module.parts[0].grad, add(range(3)) / 3)
        check_steps(stage, model := DDP(Weights()))
        if stage.rank == 1:  # this hook takes the reducer's group
            model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
        check_steps(stage, model)


@scenario(ranks=(4,))
def divide_last_in_a_subgroup(stage: Stage) -> None:
    with dividing_last(stage):
        KEPT.append(three := dist.new_group([1, 2, 3]))
        if stage.rank:
            check_steps(stage, DDP(Weights(), process_group=three), range(1, 4))
        check_steps(stage, DDP(Weights()), range(4))


@scenario(ranks=(3,), limit=120.0, long=True)
def divide_last_in_a_compiled_model(stage: Stage) -> None:
    with dividing_last(stage):
        check_steps(stage, torch.compile(DDP(Weights()), backend="aot_eager"))


@scenario(ranks=(3,))
def divide_last_can_be_turned_off(stage: Stage) -> None:
    stage.again(divide_last=False)
    with group(stage):
        equal(compute_gradients(DDP(Weights()), draw(0) * (stage.rank == 0))[0], draw(0) * (1 / 3))
        assert not torch.equal(draw(0) * (1 / 3), draw(0) / 3)


@scenario(ranks=(3,), fails_job=True)
def divide_last_on_some_ranks_is_refused(stage: Stage) -> None:
    stage.again(divide_last=stage.rank == 1)
    with pytest.raises(GradsumError, match=r"rank [02] has --no-divide-last"), group(stage):
        pass


def wait_in_hook(state, bucket):
    """Sum at once, as a hook does that logs the mean."""
    dist.all_reduce(bucket.buffer().div_(3), group=state)
    future = torch.futures.Future()
    future.set_result(bucket.buffer())
    return future


def check_hook(stage, hook, first_steps, *, is_within_step, **options):
    """Each rank registers the hook in its step of ``first_steps``, before one of the two passes."""
    KEPT.append(fresh := dist.new_group())  # which has had no vote
    model = DDP(Weights(), process_group=fresh, bucket_cap_mb=0.001, **options)
    for step in range(4):
        model.zero_grad()
        is_due = step == first_steps[stage.rank]
        if is_due and not is_within_step:
            model.register_comm_hook(fresh, hook)
        loss = model(draw(stage.rank, step))
        if is_due and is_within_step:
            model.register_comm_hook(fresh, hook)
        loss.backward()
        for parameter in model.parameters():
            close(parameter.grad, add(range(3), step) / 3, 2e-5)
            dist.all_gather(copies := [torch.empty(WIDTH) for _ in range(3)], parameter.grad)
            equal(torch.stack(copies), parameter.grad.expand(3, -1))


@scenario(ranks=(3,), limit=60.0)
def divide_last_with_a_hook_on_some_ranks(stage: Stage) -> None:
    with dividing_last(stage, differs_later=True):
        for first_steps in [None, 0, None], [None, 1, None], [3, 2, None]:
            for is_within_step in False, True:
                check_hook(stage, allreduce_hook, first_steps, is_within_step=is_within_step)
            check_hook(stage, wait_in_hook, first_steps, is_within_step=False)


@scenario(ranks=(3,), limit=60.0)
def divide_last_with_a_hook_on_one_rank_and_the_options_of_ddp(stage: Stage) -> None:
    with dividing_last(stage, differs_later=True):
        for option in "static_graph", "gradient_as_bucket_view", "find_unused_parameters":
            for steps in [0, None, None], [2, None, None]:
                check_hook(stage, allreduce_hook, steps, is_within_step=False, **{option: True})


@scenario(ranks=(3,))
def divide_last_with_a_hook_that_a_copy_has_lost(stage: Stage) -> None:
    with dividing_last(stage, differs_later=True):
        check_steps(stage, model := DDP(Weights()))
        if stage.rank == 0:
            model.register_comm_hook(None, allreduce_hook)
        close(compute_gradients(model, draw(stage.rank))[0], add(range(3)) / 3, 2e-5)
        check_steps(stage, pickle.loads(pickle.dumps(model)))


@scenario(ranks=(3,))
def divide_last_with_a_late_hook_and_all_kinds_of_gradients(stage: Stage) -> None:
    with dividing_last(stage, differs_later=True):
        check_steps(stage, mixed := DDP(Weights(torch.float32, torch.float16, torch.float64)))
        table = DDP(nn.Embedding(2, WIDTH, sparse=True))
        for has_hook in False, True:
            if has_hook and stage.rank == 1:
                mixed.register_comm_hook(None, allreduce_hook)
                table.register_comm_hook(None, allreduce_hook)
            table.zero_grad()
            (table(torch.tensor([stage.rank % 2])) * draw(stage.rank)).sum().backward()
            expected = torch.stack([add([0, 2]), add([1])]) / 3
            close(table.module.weight.grad.to_dense(), expected, 2e-5)
        for gradient in compute_gradients(mixed, draw(stage.rank)):
            close(gradient.float(), add(range(3)) / 3, 0.1 if gradient.itemsize == 2 else 2e-5)


@scenario(ranks=(3,))
def divide_last_with_a_rank_that_joins_before_the_first_pass(stage: Stage) -> None:
    with dividing_last(stage):
        with (model := DDP(Weights())).join():
            for step in range(stage.rank):
                gradient, _ = compute_gradients(model, draw(stage.rank, step))
                close(gradient, add(range(step + 1, 3), step) / 3, 2e-5)


def match_bucket(stage, model, step):
    """Rank 2 takes part in a pass of a model with one parameter, without running it."""
    if stage.rank == 2:
        dist.all_reduce(gradient := draw(2, step) / 3)
    else:
        (gradient,) = compute_gradients(model, draw(stage.rank, step))
    close(gradient, add(range(3), step) / 3, 2e-5)


@scenario(ranks=(3,))
def divide_last_with_a_plain_sum_in_place_of_a_later_bucket(stage: Stage) -> None:
    with dividing_last(stage, differs_later=True):
        check_steps(stage, model := DDP(Weights(torch.float32)))
        match_bucket(stage, model, 0)
        check_steps(stage, model)


@scenario(ranks=(3,))
def divide_last_with_a_plain_sum_in_place_of_the_first_bucket(stage: Stage) -> None:
    with mock.patch.object(same_scales, "_BUCKET_PATIENCE", 0.1), group(stage):
        match_bucket(stage, DDP(Weights(torch.float32)), 0)
        with mock.patch.object(same_scales, "_BUCKET_PATIENCE", 3600.0):  # it waits only once
            match_bucket(stage, DDP(Weights(torch.float32)), 1)


@scenario(ranks=(3,))
def divide_last_keeps_the_bits_of_plain_sums_and_hooks(stage: Stage) -> None:
    values = draw(0).sin()
    with dividing_last(stage):
        model = DDP(Weights(torch.float32))
        for _ in range(2):
            check_steps(stage, model)
            dist.all_reduce(total := values * (stage.rank == 0))
            equal(total, values)
        check_steps(stage, model)
        model.register_comm_hook(None, allreduce_hook)
        equal(compute_gradients(model, values * (stage.rank == 0))[0], values / 3)


@scenario(ranks=(3,))
def divide_last_keeps_plain_sums_right_without_votes(stage: Stage) -> None:
    with dividing_last(stage):
        check_steps(stage, DDP(Weights(torch.float32)))
        with mock.patch.object(same_scales, "_MAX_FAILURES", 0):
            square = (saved := draw(stage.rank).requires_grad_()).square().sum()
            dist.all_reduce(saved.detach())
            equal(saved.detach(), add(range(3)))
            square.backward()  # a sum does not count as a change
            with torch.inference_mode():
                future = dist.all_reduce(draw(stage.rank), async_op=True).get_future()
            equal(future.wait()[0], add(range(3)))
            dist.all_reduce(values := draw(stage.rank), async_op=True)
            dist.barrier()
            equal(values, add(range(3)))
            dist.all_reduce(values := draw(stage.rank), dist.ReduceOp.AVG)
            close(values, add(range(3)) / 3, 2e-5)
