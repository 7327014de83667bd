"""A loop with ``autosave`` whose every fifth step validates. Arguments: its kind, and habits.

The kind is ddp, fsdp or single. The node with VICTIM set stops at STOP, such as "step 6",
"validation 9" or "epoch 0". With CRASH, all ranks exit there in their first start.
"""

import os
import sys
import time

import torch
from records import report, wait_for_file

import gradsum
from gradsum.system import run_notes
from gradsum.worker.elastic.run_tracker import RunTracker

kind, *habits = sys.argv[1:]
if "unstamped" in habits:  # as release 0.5.0
    RunTracker.stamp = None
if "noted" in habits:  # the notes outlive the launcher, so the next launch is like a restart
    os.environ[run_notes.VARIABLE] = f"{os.environ['DISK']}.notes"
gradsum.init() if kind == "single" else gradsum.torch.init_node_group()
disk, has_crashed = os.environ["DISK"], os.path.exists("crash")


def pass_point(name):
    if name == os.environ.get("STOP") and "VICTIM" in os.environ:
        report(event="stopped")
        wait_for_file("never")
    if name == os.environ.get("CRASH") and not has_crashed:
        report(event="stopped")
        wait_for_file("crash")
        os._exit(1)


def train(directory, epochs):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        gradsum.torch.attach(fully_shard(model))
    elif kind == "ddp":
        model = gradsum.torch.attach(torch.nn.parallel.DistributedDataParallel(model))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    if kind == "single":
        optimizer = gradsum.DistributedOptimizer(optimizer, model=model)
    sampler = gradsum.ElasticSampler(data := torch.randn(28, 2))
    loader = torch.utils.data.DataLoader(data, 4, sampler=sampler)
    state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler, validated=[])
    state.autosave(directory, every=4)
    first = None
    for epoch in state.epochs(epochs):
        for batch in state.batches(loader, global_batch=4):
            first = state.step if first is None else first
            report(step=state.step, disk=directory)
            pass_point(f"step {state.step}")
            optimizer.zero_grad()
            for inputs in batch:
                batch.scale_loss(model(inputs).square().mean()).backward()
            optimizer.step()
            if "waits" in habits and state.step == 6:
                report(event="waiting")
                wait_for_file("continue")
                gradsum.barrier()
            if state.step % 5 == 4:
                pass_point(f"validation {state.step}")
                gradsum.push_pull(torch.ones(1), name="score")
                state.validated.append(state.step)
            if "saves" in habits and state.step == 8:
                gradsum.save_checkpoint(directory, model, optimizer, state=state)
            time.sleep(0.05 * ("endless" in habits))
        pass_point(f"epoch {epoch}")
        gradsum.push_pull(torch.ones(1), name="score")
    report(event="end", first=first, validated=state.validated, disk=directory)


if "twice" in habits:
    train(f"{disk}-warmup", 1)
train(disk, 10_000 if "endless" in habits else 2)
