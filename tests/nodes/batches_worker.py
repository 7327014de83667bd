"""Trains with a constant global batch until the file ``stop`` exists."""

import importlib
import sys
import time
from pathlib import Path

import batches_model as shared
import torch
from records import report, wait_for_file
from torch.utils.data import DataLoader

import gradsum
from gradsum.worker.session.global_session import default

MODE = sys.argv[1]


def main():
    gradsum.torch.init_node_group()
    rank, model, data = gradsum.rank(), shared.build_model(), range(shared.SAMPLES)
    if "fsdp" in MODE:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model[0])
        gradsum.torch.attach(fully_shard(model))
    elif "ddp" in MODE:
        model = gradsum.torch.attach(torch.nn.parallel.DistributedDataParallel(model))
    optimizer = shared.build_optimizer(model)
    backward = torch.Tensor.backward
    if "accelerate" in MODE:  # the recipe of docs/api/huggingface.md
        accelerator = importlib.import_module("accelerate").Accelerator(cpu=True)
        model, optimizer = accelerator.prepare(model, optimizer)
        gradsum.torch.attach(model)
        backward = accelerator.backward
    if "optimizer" in MODE:
        gradsum.DistributedOptimizer(optimizer, model=model, cross_barrier="delayed" in MODE)
    if "stream" in MODE:
        source = gradsum.ElasticStream(data)
        loader = DataLoader(source, 3, num_workers=1, persistent_workers=True)
    else:
        source = gradsum.ElasticSampler(data)
        loader = DataLoader(data, 3, sampler=source)
        report(event="plan", length=len(loader))
    state = gradsum.State(model=model, optimizer=optimizer, source=source)
    report(event="start", rank=rank, leads=gradsum.is_leader())
    stops = False
    try:
        for _ in state.epochs(10**9):
            for batch in state.batches(loader, global_batch=shared.GLOBAL_BATCH):
                optimizer.zero_grad()
                trained = []
                for ids in batch:
                    backward(batch.scale_loss(shared.compute_loss(model, ids)))
                    trained += ids.tolist() if batch.weight else []
                optimizer.step()
                gradsum.flush()
                report(
                    event="step",
                    rank=rank,
                    size=gradsum.size(),
                    step=state.step,
                    ids=trained,
                    leads=gradsum.is_leader(),
                    weights=shared.flatten_weights(model).tolist(),
                )
                stops = gradsum.push_pull(torch.tensor(float(Path("stop").exists())), name="stop")
                time.sleep(0.2)
            if stops:
                break
    except SystemExit:
        report(event="left", leads=gradsum.is_leader())
        raise
    report(event="waits", rank=rank, leads=gradsum.is_leader())
    wait_for_file("end")
    while rank >= gradsum.local_size() and 0 in default.get().session.ranks:
        time.sleep(0.02)
    report(event="end", rank=rank, leads=gradsum.is_leader())


if __name__ == "__main__":
    main()
