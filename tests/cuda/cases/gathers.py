"""The gathers of a backward pass."""

import os
import signal
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from gradsum.worker.data_parallel.backend import sharded_calls
from gradsum.worker.data_parallel.sharded.neighbors import Neighbors
from tests.cuda.cases.common import DEVICE, RANK, WIDTH, make_batch, make_model
from tests.gpu import gather_checks
from tests.support.polling import until

VICTIM, NEIGHBOR = 3, 2

globals().update(gather_checks.CHECKS)


def zero3():
    """Train with early gathers and without. Return how many the backward passes have made."""
    from tests.cuda.cases import zero  # only the long tests have DeepSpeed

    def train():
        # Without this limit, the forward pass would prefetch all of the backward pass's weights.
        engine = zero._make_engine(3, torch.bfloat16, 6, stage3_max_live_parameters=70_000)
        return zero._take_steps(engine, torch.bfloat16)

    with gather_checks.delay_kernels(), gather_checks.count_early() as early:
        values = train()
    with mock.patch.object(sharded_calls, "is_scheduled_gather", return_value=False) as blocking:
        assert train() == values
    return early.call_count, blocking.call_count


def _find_error(call):
    try:
        call()
    except RuntimeError as error:
        return str(error)
    return ""


def _die(*_):
    """Never launch NCCL's call, and die once the neighbor's pass has gone on without it."""
    try:
        until(Path(f"hook-{NEIGHBOR}").exists, 120, "the neighbor's gather returns")
    finally:
        os.kill(os.getpid(), signal.SIGKILL)


def killed_neighbor():
    """Tune a prompt before a frozen model, so that no scatter can notice the death first."""
    model = fully_shard(make_model(layers=1).requires_grad_(False), reshard_after_forward=True)
    prompt = torch.nn.Parameter(torch.zeros(WIDTH, device=DEVICE))
    optimizer = torch.optim.AdamW([prompt], fused=True)
    errors = {}

    def step(_):
        Path(f"hook-{RANK}").touch()
        errors["hook"] = _find_error(optimizer.step)

    prompt.register_post_accumulate_grad_hook(step)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the launcher would end this rank first
    loss = model(make_batch() + prompt).sum()
    dist.barrier()
    if RANK == VICTIM:
        mock.patch.object(Neighbors, "_run", _die).start()
    errors["backward"] = _find_error(loss.backward)
    errors["handler"] = _find_error(optimizer.step)
    if RANK != NEIGHBOR:  # after a success, torchrun would wait five minutes for the other machine
        until(Path(f"gathers.killed_neighbor.{NEIGHBOR}.json").exists, 120, "the neighbor reports")
        os._exit(1)
    return {"errors": errors, "has_changed": bool(optimizer.state) or bool(prompt.any())}
