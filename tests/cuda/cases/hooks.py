"""DDP models for which only rank 0 has a communication hook."""

from unittest import mock

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from gradsum.worker.data_parallel.backend import same_hooks, same_scales
from tests.cuda.cases.common import LOCAL, RANK, SIZE, compute_loss, make_batch, make_model, train


def _replicate(**options):
    return DistributedDataParallel(make_model(), device_ids=[LOCAL], bucket_cap_mb=0.2, **options)


def _waiting_hook(state, bucket):
    work = dist.all_reduce(bucket.buffer().div_(SIZE), async_op=True)
    work.wait()
    return work.get_future().then(lambda done: done.value()[0])


def _add_hook(model, hook):
    if RANK == 0:
        model.register_comm_hook(None, hook)


def _train(model):
    return [train(model), [parameter.grad.norm().item() for parameter in model.parameters()]]


def _train_with_late_hook(hook):
    """The other ranks never answer, so the waits for them are shortened."""
    train(model := _replicate())
    _add_hook(model, hook)
    with (
        mock.patch.object(same_hooks, "_PATIENCE", 0.1),
        mock.patch.object(same_scales, "_PLAIN_PATIENCE", 0.1),
    ):
        return _train(model)


def waiting_hook_after_an_evaluation():
    """Only rank 1 has a forward pass of the first model, which has the same size."""
    evaluated, model = _replicate(), _replicate()
    if RANK == 1:
        evaluated(make_batch())
    _add_hook(model, _waiting_hook)
    return _train(model)


def hook_after_the_forward_pass():
    model = _replicate()
    loss = compute_loss(model(make_batch()))
    _add_hook(model, allreduce_hook)
    loss.backward()
    return _train(model)


def built_in_hook_with_a_static_graph():
    model = _replicate(static_graph=True)
    if RANK == 0:
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
    return _train(model)


def late_hook_of_torch():
    return _train_with_late_hook(allreduce_hook)


def late_waiting_hook():
    """This needs one GPU on each machine."""
    return _train_with_late_hook(_waiting_hook)
