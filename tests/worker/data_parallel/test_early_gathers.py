"""Who waits for the confirmation of a gather that has returned early."""

from unittest import mock

import pytest
import torch
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

from gradsum.errors import PeerLost
from gradsum.worker.data_parallel.backend import early_gathers
from gradsum.worker.data_parallel.backend.early_gathers import forget_gathers, guard_gather


class Descent(torch.optim.Optimizer):
    """An optimizer that Dynamo compiles without a graph break."""

    def __init__(self):
        self.weight = torch.zeros(1, requires_grad=True)
        super().__init__([self.weight], {})

    @torch.no_grad()
    def step(self):
        self.weight.sub_(self.weight.grad)


@pytest.fixture
def confirmations():
    confirmations = mock.Mock()
    early_gathers._install_step_hook()
    # Earlier tests may have left the hooks of other features, which break the graph.
    hooks = _global_optimizer_pre_hooks
    own = {key: hook for key, hook in hooks.items() if hook is early_gathers._before_step}
    with (
        mock.patch.dict(hooks, own, clear=True),
        mock.patch.dict(_global_optimizer_post_hooks, clear=True),
    ):
        yield confirmations
    forget_gathers(confirmations)


def run_pass(optimizer, confirmations):
    loss = optimizer.weight.sum()
    loss.register_hook(lambda _: guard_gather(confirmations))
    loss.backward()


def test_a_compiled_step_keeps_its_single_graph_after_a_confirmed_pass(confirmations):
    optimizer = Descent()
    run_pass(optimizer, confirmations)
    assert confirmations.require_all.call_count == 1
    torch.compile(optimizer.step, backend="eager", fullgraph=True)()
    assert optimizer.weight.item() == -1 and confirmations.require_all.call_count == 1


@pytest.mark.parametrize("is_compiled", [False, True])
def test_no_optimizer_steps_after_a_failure_until_the_group_has_ended(confirmations, is_compiled):
    optimizer = Descent()
    step = torch.compile(optimizer.step, backend="eager") if is_compiled else optimizer.step
    run_pass(optimizer, confirmations)
    step()
    confirmations.require_all.side_effect = PeerLost("rank 3 has died")
    for call in lambda: run_pass(optimizer, confirmations), step, step:
        with pytest.raises(RuntimeError, match="rank 3 has died"):
            call()
    assert optimizer.weight.item() == -1
    forget_gathers(confirmations)
    step()
    assert optimizer.weight.item() == -3
