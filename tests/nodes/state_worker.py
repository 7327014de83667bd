"""Trains until the file ``stop`` exists. A file ``kill-WHEN`` makes the first to see it die."""

import contextlib
import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from records import report
from state_model import build_model, build_optimizer, compute_loss

import gradsum
from gradsum.worker.elastic import frozen, stream
from gradsum.worker.elastic.checkpoint import storage
from gradsum.worker.session.global_session import default

MODE = sys.argv[1]
DIRECTORY = os.environ.get("CHECKPOINT", "checkpoint")


def die_if_asked(when):
    with contextlib.suppress(FileNotFoundError):
        Path(f"kill-{when}").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def start_broadcast(buffers, number, original=stream._Buffers.start_broadcast):
    if number == stream.BUFFERS:
        die_if_asked("sender" if buffers._route.root == gradsum.rank() else "receiver")
    original(buffers, number)


def commit(*arguments, original=storage.commit):
    die_if_asked("saver")
    original(*arguments)


def gather_whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "placements") else tensor).detach()


def hash_tensors(tensors):
    data = (gather_whole(tensor).contiguous().numpy().tobytes() for tensor in tensors)
    return hashlib.sha1(b"".join(data)).hexdigest()


stream._Buffers.start_broadcast, storage.commit = start_broadcast, commit
frozen.MIN_BYTES = 1 << 40  # the table makes the stream long, also for a node that has loaded it
gradsum.torch.init_node_group()
rank = gradsum.rank()
model = build_model(rank // dist.get_world_size())
if "fsdp" in MODE:
    from torch.distributed.fsdp import fully_shard

    fully_shard(model[0])
    fully_shard(model)
else:
    model = torch.nn.parallel.DistributedDataParallel(model, broadcast_buffers=False)
optimizer, scheduler = build_optimizer(model)
scaler = torch.amp.GradScaler("cpu", init_scale=2.0, growth_interval=30)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
block = contextlib.nullcontext()
if "diloco" in MODE:
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    block = gradsum.DiLoCo(model, optimizer, outer, sync_every=2)
else:
    gradsum.torch.attach(model)
state = gradsum.State(
    **parts, head=torch.nn.Linear(int(os.environ.get("WIDTH", "3")), 1), origin=rank
)
with contextlib.suppress(FileNotFoundError):
    gradsum.load_checkpoint(DIRECTORY, model, optimizer, state=state)

with block:
    for step in state.steps(10**9):
        optimizer.zero_grad()
        scaler.scale(compute_loss(model, step, [rank])).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        table = getattr(model, "module", model).table
        report(
            rank=rank,
            step=step,
            weights=hash_tensors([*model.parameters(), table]),
            bias=gather_whole(list(model.parameters())[-1]).item(),
            shared=[state.origin, scaler.get_scale(), scheduler.get_last_lr()[0]],
            names=len(default.get().session.io_thread.core.table),
        )
        if step % 4 == 3:
            gradsum.save_checkpoint(DIRECTORY, model, optimizer, state=state, done=step + 1)
            if gradsum.push_pull(torch.tensor(float(Path("stop").exists())), name="stop"):
                break
        time.sleep(0.3)
gradsum.assert_in_sync(model)
