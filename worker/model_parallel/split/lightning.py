"""Makes the checkpoints of Lightning and Fabric hold the whole of a split model.

All ranks collect a checkpoint, and rank 0 writes it. When it is loaded, each rank takes its rows.
"""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from gradsum.worker.compat import patches
from gradsum.worker.elastic.checkpoint.state_dict import gather_in_place, gather_optimizer_state
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.split_jobs import find_split_client


def patch_lightning() -> None:
    """Patch the functions that collect a checkpoint, now or when they are imported."""
    patches.LIGHTNING_SAVE.install(_dump)
    patches.FABRIC_SAVE.install(_convert)


def _dump(original: Any, connector: Any, *args: Any, **kwargs: Any) -> Any:
    checkpoint = original(connector, *args, **kwargs)
    optimizers = dict(enumerate(connector.trainer.strategy.optimizers))
    _complete(checkpoint, checkpoint.get("optimizer_states"), optimizers)
    return checkpoint


def _convert(original: Any, strategy: Any, state: Any, *args: Any, **kwargs: Any) -> Any:
    checkpoint = original(strategy, state, *args, **kwargs)
    optimizers = {k: v for k, v in state.items() if isinstance(v, Optimizer) and k in checkpoint}
    _complete(checkpoint, checkpoint, optimizers)
    return checkpoint


def _complete(checkpoint: Any, states: Any, optimizers: dict[Any, Optimizer]) -> None:
    """Gather the split tensors of ``checkpoint``, and the optimizers' entries in ``states``."""
    if (client := find_split_client()) is not None:
        gather_in_place(client, checkpoint)
        for key, optimizer in optimizers.items() if states else ():
            states[key] = gather_optimizer_state(client, unwrap_optimizer(optimizer), states[key])
