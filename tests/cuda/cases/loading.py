"""A kernel's first launch waits for NCCL, which waits for a transfer between the machines.

Ranks 0 and 1 share a machine, and so do 2 and 3. The cases need new processes, since a kernel is
loaded only once.
"""

import torch
import torch.distributed as dist
from torch.distributed import pipelining

from tests.cuda.cases.calls import CYCLES_PER_SECOND
from tests.cuda.cases.common import DEVICE, RANK, SIZE

SMALL, LARGE = 4, 12_000_000  # elements; the large tensor is three windows long
ROWS, WIDTH = 4, 64


def _fill(length, value):
    return torch.full((length,), float(value), device=DEVICE)


def _find_range(tensor):
    return [each.item() for each in tensor.cpu().aminmax()]


def _pass_around(length, first_kernel, *, is_sent, neighbors=None):
    """Let rank 0 wait in NCCL for rank 1, which waits until rank 2 has ended a transfer with 0."""
    tensor, token = _fill(length, RANK), _fill(1, RANK)
    for sender, receiver, group in (1, 0, neighbors), (2, 1, None), (0, 2, None):
        if RANK == sender:  # a pair's first call blocks
            dist.send(token, receiver, group)
        elif RANK == receiver:
            dist.recv(_fill(1, 0), sender, group)
    torch.cuda._sleep(1)
    torch.cuda.synchronize()
    if RANK == 0:
        torch.cuda._sleep(CYCLES_PER_SECOND // 5)  # so that no copy starts before the first launch
        works = [(dist.isend if is_sent else dist.irecv)(tensor, 2)]
        works.append(dist.irecv(token, 1, neighbors))
        first_kernel(torch.empty(1, device=DEVICE))
        for work in works:
            work.wait()
    elif RANK == 2:
        (dist.recv if is_sent else dist.send)(tensor, 0)
        dist.send(token, 1)
    elif RANK == 1:
        dist.recv(token, 2)
        dist.send(token, 0, neighbors)
    dist.barrier()
    return [_find_range(tensor), _find_range(token)]


def small_send():
    return _pass_around(SMALL, torch.sinh, is_sent=True)


def large_send():
    return _pass_around(LARGE, torch.cosh, is_sent=True)


def large_receive():
    return _pass_around(LARGE, torch.asinh, is_sent=False)


def send_beside_a_group_of_the_machine():
    """gradsum does not see the calls of such a group."""
    neighbors, _ = dist.new_subgroups(2)
    return _pass_around(LARGE, torch.acosh, is_sent=True, neighbors=neighbors)


def a_wait_covers_earlier_receives():
    """NCCL runs a pair's receives on one stream, so a script need wait only for the last."""
    tensors = [_fill(LARGE, RANK), _fill(SMALL, RANK)]
    start = dist.isend if RANK < 2 else dist.irecv
    works = [start(tensor, (RANK + 2) % SIZE) for tensor in tensors]
    works[-1].wait()
    return list(map(_find_range, tensors))


def a_blocking_receive_follows_an_earlier_one():
    tensor = _fill(LARGE, RANK)
    if RANK < 2:
        dist.send(tensor, RANK + 2)
        dist.send(tensor[-SMALL:] + 10, RANK + 2)
    else:
        work = dist.irecv(tensor, RANK - 2)
        dist.recv(tensor[-SMALL:], RANK - 2)
        work.wait()
    return tensor[-2 * SMALL :].tolist()


def _run_pipeline(create_schedule, indices, activations):
    """Train two stages on each rank. Each has an activation whose kernels no other has loaded."""
    stages = []
    for index, activation in zip(indices, activations, strict=True):
        torch.manual_seed(index)
        layers = torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), activation).to(DEVICE)
        layers.register_forward_hook(lambda *_: torch.cuda._sleep(CYCLES_PER_SECOND // 20))
        x, y = (torch.empty(ROWS, WIDTH, device=DEVICE, requires_grad=True) for _ in range(2))
        shapes = {"input_args": x if index else x.detach(), "output_args": y}
        stages.append(pipelining.PipelineStage(layers, index, 2 * SIZE, DEVICE, **shapes))
    schedule = create_schedule(stages, 2 * SIZE, loss_fn=torch.nn.functional.mse_loss)
    batch, target = torch.randn(2, 2 * SIZE * ROWS, WIDTH, generator=torch.manual_seed(0))
    inputs = [batch.to(DEVICE)] if 0 in indices else []
    for _ in range(2):
        schedule.step(*inputs, target=target.to(DEVICE))
    return [each.grad.norm().item() for stage in stages for each in stage.submod.parameters()]


def interleaved_1f1b():
    activations = torch.nn.Softplus(), torch.nn.Mish()
    return _run_pipeline(pipelining.ScheduleInterleaved1F1B, (RANK, RANK + SIZE), activations)


def interleaved_zero_bubble():
    activations = torch.nn.ELU(), torch.nn.SiLU()
    schedule = pipelining.ScheduleInterleavedZeroBubble
    return _run_pipeline(schedule, (RANK, RANK + SIZE), activations)


def looped_breadth_first():
    activations = torch.nn.Hardswish(), torch.nn.LeakyReLU()
    return _run_pipeline(pipelining.ScheduleLoopedBFS, (RANK, RANK + SIZE), activations)


def zero_bubble_in_a_v():
    activations = torch.nn.Hardtanh(), torch.nn.LogSigmoid()
    indices = RANK, 2 * SIZE - 1 - RANK
    return _run_pipeline(pipelining.ScheduleZBVZeroBubble, indices, activations)
