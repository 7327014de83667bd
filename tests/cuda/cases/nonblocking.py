"""Asynchronous reduce-scatters of a backward pass."""

import os
import signal
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist

from gradsum.deploy.inspect.device.shard_data import all_gather, reduce_scatter
from gradsum.worker.data_parallel.sharded.channel import Channel
from tests.cuda.cases.common import RANK, SIZE, compute_loss, make_batch, make_model
from tests.gpu import async_checks
from tests.gpu.sharded_checks import Data
from tests.support.polling import until

VICTIM, WIDTH = 3, 512

globals().update(async_checks.CHECKS)


def _train(steps, width=WIDTH):
    """Shard SGD's update as Megatron does. Return the losses."""
    model, works, losses = make_model(width, layers=2), [], []
    weights = [layer.weight for layer, _ in model]
    shards = [weight.data.view(SIZE, -1)[RANK].requires_grad_() for weight in weights]
    optimizer = torch.optim.SGD(shards, lr=0.5)

    def scatter(weight):
        rows = weight.grad.view(SIZE, -1)
        works.append(reduce_scatter(rows[RANK], rows.view(-1), dist.ReduceOp.AVG, async_op=True))

    for weight in weights:
        weight.register_post_accumulate_grad_hook(scatter)
    for _ in range(steps):
        model.zero_grad()
        (loss := compute_loss(model(make_batch(width)))).backward()
        while works:
            works.pop().wait()
        for weight, shard in zip(weights, shards, strict=True):
            shard.grad = weight.grad.view(SIZE, -1)[RANK]
        optimizer.step()
        for weight, shard in zip(weights, shards, strict=True):
            all_gather(weight.data.view(-1), shard.data, async_op=True).wait()
        losses.append(loss.item())
    return losses


def short_training():
    return _train(7)


def long_training():
    return _train(34)


def uneven_training():
    """For any number of ranks."""
    return _train(4, 128 * SIZE)


def shared_streams():
    """Return how many of a script's streams of high priority are those of the shards."""
    lanes = async_checks.get_lanes()
    own = lanes._download, lanes._upload, lanes._scatter
    return sum(torch.cuda.Stream(priority=-1) in own for _ in range(64))


def _die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def killed_rank():
    """A rank dies after all have returned from the call. Return the errors of the others."""
    data, works, errors = Data(), [], []
    async_checks.get_group()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the launcher would end this rank first
    if RANK == VICTIM:
        mock.patch.object(Channel, "reduce", _die).start()

    def start():
        with async_checks.hold_network():
            works.append(async_checks.start(data))
            Path(f"started-{RANK}").touch()
            until(lambda: len(list(Path().glob("started-*"))) == SIZE, 120, "all calls return")

    for call in (lambda: async_checks.run_pass(start), lambda: works[0].wait()):
        try:
            call()
        except RuntimeError as error:
            errors.append(str(error))
    if RANK != 1:  # the victim's counterpart, whose sums can never arrive
        until(Path("nonblocking.killed_rank.1.json").exists, 120, "the counterpart reports")
        os._exit(1)
    return errors
