"""What happens on two ranks if the second is late. NCCL's watchdog would end these scripts."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

from tests.cuda.cases.common import DEVICE, RANK, make_batch, make_model

TIMEOUT = timedelta(seconds=3)


def _own(length=4):
    return torch.full((length,), RANK + 1.0, device=DEVICE)


def _create_impatient_group():
    group = dist.new_group()
    dist.all_reduce(_own(), group=group)
    group.set_timeout(TIMEOUT)
    return group


def _attempt(call):
    try:
        call()
    except RuntimeError as error:
        return type(error).__name__
    return "returned"


def _hold_up_a_sum(act):
    """Return what ``act`` does on rank 0 with a sum that rank 1 starts only afterward."""
    group, gloo = _create_impatient_group(), dist.new_group(backend="gloo")
    outcomes = act(dist.all_reduce(_own(), group=group, async_op=True)) if RANK == 0 else None
    dist.barrier(gloo)
    if RANK == 1:
        dist.all_reduce(_own(), group=group, async_op=True).wait(timedelta(seconds=60))
    return outcomes


def synchronize_twice():
    return _hold_up_a_sum(lambda work: [_attempt(torch.cuda.synchronize) for _ in range(2)])


def synchronize_after_a_failed_wait():
    return _hold_up_a_sum(lambda work: [_attempt(work.wait), _attempt(torch.cuda.synchronize)])


def late_for_a_broadcast():
    tensor = _own(5)
    dist.barrier()
    if RANK == 1:
        time.sleep(6)  # three times the job's stall_warning
    dist.broadcast(tensor, 1)
    return tensor[0].item()


def barrier_of_another_thread():
    """A thread that saves a checkpoint passes its barrier while a sum is pending."""
    tensor = _own()
    if RANK == 0:
        dist.all_reduce(tensor, async_op=True)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(dist.barrier).result()
    if RANK == 1:
        dist.all_reduce(tensor)
    dist.barrier()
    return tensor[0].item()


def send_of_an_open_sum():
    tensor, received = _own(6), _own(6)
    if RANK == 1:
        time.sleep(1)  # so that the sum is open when rank 0 sends
    dist.all_reduce(tensor, async_op=True)
    if RANK == 0:
        dist.send(tensor, 1)
    else:
        dist.recv(received, 0)
    dist.barrier()
    return received[0].item()


def _fail_unseen(act):
    """Return what ``act`` does with a group whose sum has failed without the script's knowledge."""
    group = dist.new_group()
    dist.all_reduce(_own(), group=group)  # a group's first call blocks
    work = dist.all_reduce(_own(RANK + 1), group=group, async_op=True)
    while not work.is_completed():
        time.sleep(0.01)
    return act(group)


def synchronize_after_an_unseen_failure():
    return _fail_unseen(lambda _: [_attempt(torch.cuda.synchronize) for _ in range(2)])


def destroy_after_an_unseen_failure():
    return _fail_unseen(lambda group: _attempt(lambda: dist.destroy_process_group(group)))


def hooks_of_torch_do_not_wait():
    """Rank 1 begins its pass only when rank 0 has got past the bucket of the last layer."""
    gloo = dist.new_group(backend="gloo")
    hooks = default_hooks.allreduce_hook, default_hooks.fp16_compress_hook
    gradients = []
    for hook in *hooks, default_hooks.bf16_compress_wrapper(hooks[0]):
        layers = make_model(width=8)
        model = DistributedDataParallel(layers, bucket_cap_mb=1e-4)
        model.register_comm_hook(None, hook)
        for step in range(3):  # the first two arrange the buckets
            batch = make_batch(width=8).requires_grad_()
            loss = model(batch).sum()
            if step == 2 and RANK == 0:
                batch.register_hook(lambda _: dist.barrier(gloo))
            elif step == 2:
                dist.barrier(gloo)
            loss.backward()
        gradients.append(layers[0][0].bias.grad.sum().item())
    return gradients


def future_behind_a_late_sum():
    group, tensor = dist.new_group(), _own(7)
    dist.all_reduce(_own(), group=group)
    if RANK == 0:
        dist.all_reduce(tensor, group=group, async_op=True)
    dist.all_reduce(_own(), group=group, async_op=True).get_future().wait()
    if RANK == 1:
        time.sleep(6)  # three times the job's stall_warning
        dist.all_reduce(tensor, group=group)
    return tensor[0].item()
