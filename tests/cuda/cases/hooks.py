"""DDP models for which only rank 0 has a communication hook.

Each case has a width of its own, so that the division of its buckets is not decided by another.
"""

from unittest import mock

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from gradsum.worker.data_parallel.backend import same_hooks, same_scales
from tests.cuda.cases.common import LOCAL, RANK, SIZE, compute_loss, make_batch, make_model, train


def _replicate(width, **options):
    model = make_model(width)
    return DistributedDataParallel(model, device_ids=[LOCAL], bucket_cap_mb=0.2, **options)


def _waiting_hook(state, bucket):
    work = dist.all_reduce(bucket.buffer().div_(SIZE), async_op=True)
    work.wait()
    return work.get_future().then(lambda done: done.value()[0])


def _add_hook(model, hook):
    if RANK == 0:
        model.register_comm_hook(None, hook)


def _train(model, width):
    losses = train(model, width=width)
    return [losses, [parameter.grad.norm().item() for parameter in model.parameters()]]


def _train_with_late_hook(hook, width):
    """The other ranks never answer, so the waits for them are shortened."""
    with mock.patch.object(same_scales, "_BUCKET_PATIENCE", 2.0):
        train(model := _replicate(width), width=width)
    _add_hook(model, hook)
    with (
        mock.patch.object(same_hooks, "_PATIENCE", 0.1),
        mock.patch.object(same_scales, "_PLAIN_PATIENCE", 0.1),
    ):
        return _train(model, width)


def late_hook_of_torch():
    """This comes first, since buckets are not divided last after a vote has failed."""
    return _train_with_late_hook(allreduce_hook, 272)


def late_waiting_hook():
    """This needs one GPU on each machine."""
    return _train_with_late_hook(_waiting_hook, 276)


def waiting_hook_after_an_evaluation():
    """Only rank 1 has a forward pass of the first model, which has the same size."""
    evaluated, model = _replicate(260), _replicate(260)
    if RANK == 1:
        evaluated(make_batch(260))
    _add_hook(model, _waiting_hook)
    with mock.patch.object(same_hooks, "_PATIENCE", 3600.0):  # every rank must answer
        return _train(model, 260)


def hook_after_the_forward_pass():
    model = _replicate(264)
    loss = compute_loss(model(make_batch(264)))
    _add_hook(model, allreduce_hook)
    loss.backward()
    return _train(model, 264)


def built_in_hook_with_a_static_graph():
    model = _replicate(268, static_graph=True)
    if RANK == 0:
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
    return _train(model, 268)
