"""When FSDP's hook may leave the wait to the end of the backward pass, and when not."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from gradsum.errors import UsageError
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.fsdp.fsdp_hook import ShardSums
from tests.worker.naive import NaiveCluster


class Sharded:
    """What FSDP does with a module's gradients, reduced to the steps around the hook."""

    def __init__(self, client: Client, beside: Sharded | None = None) -> None:
        """beside: another module of the same model."""
        self.client = client
        self.weight = nn.Parameter(torch.zeros(3))
        self.divisor = 1
        self.dtype = torch.float32
        self.waited: list[bool] = []
        """Whether the memory held the mean when the hook returned."""
        self._rank = client.session.rank
        self._full = torch.zeros(3, requires_grad=True)
        self._full.register_post_accumulate_grad_hook(self._reduce)  # type: ignore[attr-defined]
        self.sums: ShardSums = beside.sums if beside else ShardSums(client)
        reduce = AllReduce(client, "inner" if beside else "outer")
        self.sums.attach(self, reduce)  # type: ignore[arg-type]

    def set_all_reduce_hook(self, hook: Callable[[torch.Tensor], None]) -> None:
        self._hook = hook

    def _get_fsdp_state(self) -> Any:
        managed = SimpleNamespace(fsdp_params=[SimpleNamespace(sharded_param=self.weight)])
        return SimpleNamespace(_fsdp_param_groups=[managed])

    def _reduce(self, full: torch.Tensor) -> None:
        assert full.grad is not None
        memory, full.grad = full.grad.clone(), None
        own = memory.clone()
        self._hook(memory)
        self.waited.append(not torch.equal(memory, own))
        if self.divisor != 1:
            memory.div_(self.divisor)
        new = memory.to(self.dtype).to(torch.float32)
        if self.weight.grad is None:
            self.weight.grad = new.as_strided((3,), (1,))
        else:
            self.weight.grad += new
        hooks: Any = getattr(self.weight, "_post_accumulate_grad_hooks", None) or {}
        for hook in hooks.values():
            hook(self.weight)

    def backward(self, number: float) -> float:
        """Ranks push this number and three times it, so the mean is twice it."""
        self.loss(number).backward()
        assert self.weight.grad is not None
        return self.weight.grad[2].item()

    def loss(self, number: float) -> torch.Tensor:
        return (self._full * (number * 3**self._rank)).sum()


class Checkpoint(torch.autograd.Function):
    """A backward pass inside another, as of torch.utils.checkpoint(use_reentrant=True)."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, inner: Sharded, number: float) -> torch.Tensor:
        ctx.inner, ctx.number = inner, number
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Any:
        with torch.enable_grad():
            ctx.inner.backward(ctx.number)
        return grads[0], None, None


def play(act: Callable[[Sharded], Any]) -> Any:
    """Ranks whose sums arrive when they are waited for."""
    first, second = NaiveCluster(2, late=True).run(lambda client: act(Sharded(client)))
    assert first == second
    return first


def test_after_the_first_pass_hooks_do_not_wait() -> None:
    def act(module: Sharded) -> Any:
        found = []
        for step in range(1, 4):
            module.weight.grad = None
            found.append(module.backward(step))
        return found, module.waited

    assert play(act) == ([2, 4, 6], [True, False, False])


def test_a_gradient_that_is_added_to_an_older_one_is_awaited_in_the_hook() -> None:
    def act(module: Sharded) -> Any:
        found = []
        for _ in range(2):
            module.weight.grad = None
            found += [module.backward(1), module.backward(10)]
        return found, module.waited

    assert play(act) == ([2, 22, 2, 22], [True, True, False, True])


def test_a_hook_of_the_user_sees_the_mean() -> None:
    def act(module: Sharded) -> Any:
        seen: list[Any] = []
        module.backward(1)
        module.weight.register_post_accumulate_grad_hook(  # type: ignore[attr-defined]
            lambda weight: seen.append(weight.grad[0].item())
        )
        for step in range(2, 4):
            module.weight.grad = None
            module.backward(step)
        return seen

    assert play(act) == [4, 6]


@pytest.mark.parametrize("how", [{"divisor": 4}, {"dtype": torch.bfloat16}], ids=str)
def test_where_torch_converts_or_divides_afterwards_hooks_wait(how: dict[str, Any]) -> None:
    def act(module: Sharded) -> Any:
        vars(module).update(how)
        found = []
        for step in range(1, 4):
            module.weight.grad = None
            found.append(module.backward(step) * module.divisor)
        return found, module.waited

    assert play(act) == ([2, 4, 6], [True, True, True])


def test_another_way_of_computing_gradients_is_noticed() -> None:
    def act(module: Sharded) -> Any:
        module.backward(1)
        module.weight.grad = None
        module.divisor = 2
        with pytest.raises(UsageError, match="attach"):
            module.backward(2)

    play(act)


def test_a_backward_pass_inside_another_ends_alone() -> None:
    def act(outer: Sharded) -> Any:
        inner = Sharded(outer.client, beside=outer)
        for step in range(1, 4):
            outer.weight.grad = inner.weight.grad = None
            x = torch.zeros((), requires_grad=True)
            (Checkpoint.apply(x, inner, 10.0 * step) + outer.loss(step)).backward()
        assert outer.weight.grad is not None
        assert inner.weight.grad is not None
        return outer.weight.grad.tolist(), inner.weight.grad.tolist(), outer.waited, inner.waited

    late = [True, False, False]
    assert play(act) == ([6.0] * 3, [60.0] * 3, late, late)
