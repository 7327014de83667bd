"""Adapts or refuses the parts of torch that assume a full copy of the model on each rank.

Nothing is patched until a model is split or has hosted tables, and other models are not affected.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from gradsum.worker.calls.client import Client
from gradsum.worker.compat import patches
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.optimizers import is_zero_optimizer
from gradsum.worker.compat.stack import is_computing_norm
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.features.conflicts import FSDP, LOCAL_NORM, SPLIT, ZERO, require_compatible
from gradsum.worker.features.trials import forbid_in_trial
from gradsum.worker.model_parallel.split import ddp as split_ddp
from gradsum.worker.model_parallel.split.grad_scaler import unscale_and_agree
from gradsum.worker.model_parallel.split.guards import guard_save_pretrained
from gradsum.worker.model_parallel.split.optimizers import check_before_step, watch_steps
from gradsum.worker.steps.clip_grad import redirect_clipping
from gradsum.worker.steps.split_jobs import add_split_client, list_split_clients
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.tensors.anchors import list_tables
from gradsum.worker.tensors.holders import find_holders


def mark_split(client: Client) -> None:
    """Record that the job has a split model. All ranks must call this, even without a share."""
    require_compatible(SPLIT, client.features)
    # A single rank needs this too, to resume from a checkpoint of several.
    patches.TRAINER_SAVE_MODEL.when_imported(_patch_trainer)
    if client.session.size > 1 and not client.split:
        _patch_torch()  # first, since it may refuse
        client.features.enabled.add(SPLIT)
        add_split_client(client)


def mark_if_split(client: Client, optimizer: object) -> None:
    """Call ``mark_split`` if an optimizer has split parameters, such as those of an earlier job."""
    if isinstance(optimizer, Optimizer) and any(find_holders(parameters_of(optimizer))):
        mark_split(client)


def _patch_trainer() -> None:
    # This imports torch.distributed.checkpoint, which is slow and absent from some builds.
    from gradsum.worker.model_parallel.split.trainer import patch_trainer

    patch_trainer()


def mark_hosted() -> None:
    """Adapt clipping and Hugging Face checkpoints to models with hosted tables."""
    _patch_clipping()
    guard_save_pretrained()
    patches.TRAINER_SAVE_MODEL.when_imported(_patch_trainer)


def _patch_clipping() -> None:
    """Make torch's gradient clipping cover split parameters and hosted tables, or refuse them."""
    redirect_clipping()
    patches.GROUP_GRADIENTS.install(_refuse_local_norm)


def _patch_torch() -> None:
    # These import torch.distributed's bindings, which a plain optimizer must not need.
    from gradsum.worker.model_parallel.split.averaging import update_average
    from gradsum.worker.model_parallel.split.lightning import patch_lightning

    patches.SCALER_AGREE.install(unscale_and_agree)
    patches.ADD_PARAM_GROUP.install(_check_param_group)
    watch_steps()
    patches.UPDATE_AVERAGE.install(update_average)
    _patch_clipping()
    patch_lightning()
    patches.DDP_INIT.install(split_ddp.init_ddp)
    patches.DDP_BEFORE_FORWARD.install(split_ddp.before_forward)
    patches.DDP_AFTER_FORWARD.install(split_ddp.after_forward)
    for patch in patches.FSDP_INITS:
        patch.install(_refuse_fsdp)


@untraced
def _refuse_local_norm(original: Callable[..., Any], lists: Any, *args: Any, **kwargs: Any) -> Any:
    if is_computing_norm():  # in a real step, this may be the norm of all ranks
        forbid_in_trial("calls torch's clipping")
    grads = set(map(id, lists[0]))
    anchors = [table.anchor for table in list_tables() if id(table.anchor.grad) in grads]
    caller = "clip_grad_value_, get_total_norm, or clip_grad_norm_ if it is imported by name,"
    require_compatible(LOCAL_NORM, None, anchors, caller=caller)
    if is_computing_norm():
        owners = [g for client in list_split_clients() for g in client.features.select(Gradients)]
        require_compatible(
            LOCAL_NORM,
            None,
            [p for owner in owners for p in owner.list_split() if id(p.grad) in grads],
            caller="torch's get_total_norm, or clip_grad_norm_ if it is imported by name or given "
            "only some of the parameters,",
        )
    return original(lists, *args, **kwargs)


def _refuse_fsdp(init: Callable[..., None], group: Any, params: Any, *args: Any, **kw: Any) -> None:
    require_compatible(FSDP, None, params)
    init(group, params, *args, **kw)


def _check_param_group(add: Callable[..., None], optimizer: Any, param_group: Any) -> None:
    add(optimizer, param_group)
    if is_zero_optimizer(optimizer):
        require_compatible(ZERO, None, param_group["params"])
    size = max((client.session.size for client in list_split_clients()), default=1)
    if any(find_holders(param_group["params"])):
        check_before_step(optimizer, size)
