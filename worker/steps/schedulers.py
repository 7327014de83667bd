"""Copies the learning rate schedulers of an optimizer between ranks, after ``join()``.

An optimizer does not know its schedulers, so they are found among the objects of their classes.
Schedulers that ranks cannot match by class, or cannot send, stay as they are. If their rates then
differ, the next step raises.
"""

from __future__ import annotations

import gc
from collections import Counter
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from gradsum.worker.calls import broadcast
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.optimizers import INNER_SCHEDULERS
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.tensors.serialization import encode


def copy_schedulers(client: Client, optimizer: Optimizer, root: int) -> None:
    """Give the optimizer's schedulers on all ranks the state of the root's. Collective."""
    found = _find_schedulers(optimizer)
    counts = Counter(type(scheduler).__qualname__ for scheduler in found)
    by_name = {type(scheduler).__qualname__: scheduler for scheduler in found}
    names = [name for name, each in by_name.items() if counts[name] == 1 and _can_send(each)]
    seen = client.session.gather("join: schedulers", names).values()
    for name in sorted(set(names).intersection(*seen)):
        state = broadcast.value(client, by_name[name].state_dict(), root, "scheduler after join")
        if client.session.rank != root:
            by_name[name].load_state_dict(state)


def _find_schedulers(optimizer: Optimizer) -> list[LRScheduler]:
    """Return the optimizer's schedulers, without those that are part of another."""
    if not any("initial_lr" in group for group in optimizer.param_groups):  # they all set it
        return []
    kinds = [LRScheduler]
    for kind in kinds:
        kinds += kind.__subclasses__()
    schedulers = [each for each in gc.get_referrers(*kinds) if issubclass(type(each), LRScheduler)]
    own = [each for each in schedulers if _unwrap(vars(each).get("optimizer")) is optimizer]
    inner = {id(part) for each in own for part in getattr(each, INNER_SCHEDULERS, ())}
    return [each for each in own if id(each) not in inner]


def _unwrap(optimizer: Any) -> Optimizer | None:
    return unwrap_optimizer(optimizer) if isinstance(optimizer, Optimizer) else None


def _can_send(scheduler: LRScheduler) -> bool:
    try:
        encode(scheduler.state_dict())
    except TypeError:
        return False
    return True
