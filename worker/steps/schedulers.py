"""Finds the learning rate schedulers of optimizers, and copies them between ranks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from gradsum.worker.calls import broadcast
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.optimizers import INNER_SCHEDULERS
from gradsum.worker.steps.instances import find_instances
from gradsum.worker.steps.optimizer_wrappers import find_inner_optimizers, unwrap_optimizer
from gradsum.worker.tensors.serialization import encode


def copy_schedulers(client: Client, optimizer: Optimizer, root: int) -> None:
    """Give the optimizer's schedulers on all ranks the state of the root's. Collective.

    Schedulers that ranks cannot match by class, or cannot send, stay as they are. If their rates
    then differ, the next step raises.
    """
    found = []
    if any("initial_lr" in group for group in optimizer.param_groups):  # all schedulers set it
        found = select_schedulers(list_outer_schedulers(), optimizer)
    counts = Counter(type(scheduler).__qualname__ for scheduler in found)
    by_name = {type(scheduler).__qualname__: scheduler for scheduler in found}
    names = [name for name, each in by_name.items() if counts[name] == 1 and _can_send(each)]
    seen = client.session.gather("join: schedulers", names).values()
    for name in sorted(set(names).intersection(*seen)):
        state = broadcast.value(client, by_name[name].state_dict(), root, "scheduler after join")
        if client.session.rank != root:
            by_name[name].load_state_dict(state)


def list_outer_schedulers() -> list[LRScheduler]:
    """Return the process's schedulers that are no part of another. This visits all objects."""
    found = find_instances(LRScheduler)
    inner = {id(part) for each in found for part in getattr(each, INNER_SCHEDULERS, ())}
    return [each for each in found if id(each) not in inner]


def select_schedulers(found: Collection[LRScheduler], optimizer: Optimizer) -> list[LRScheduler]:
    """Return the schedulers that set the rates of an optimizer, or of one that it wraps."""
    outer = unwrap_optimizer(optimizer)
    steered = (outer, *find_inner_optimizers(outer))
    return [
        each
        for each in found
        if isinstance(getattr(each, "optimizer", None), Optimizer)
        and unwrap_optimizer(each.optimizer) in steered
    ]


def _can_send(scheduler: LRScheduler) -> bool:
    try:
        encode(scheduler.state_dict())
    except TypeError:
        return False
    return True
