"""Trains a hosted table in the given ways, and saves the results for tests/e2e/test_tables.py."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.torch
from tests.worker.tables import DIM, ROWS, Model, draw_ids


def train(way, folder, steps=8):
    options = {"optimizer": "adagrad", "lr": 0.1, "dtype": torch.float64}
    model = net = Model(gradsum.HostedEmbedding(way, ROWS, DIM, **options))
    initial, optimizer = model.table.fetch_weight(), torch.optim.SGD(model.parameters(), lr=0.01)
    if way in ("optimizer", "compiled"):
        gradsum.DistributedOptimizer(optimizer, model=model)
        net = torch.compile(model, backend="eager") if way == "compiled" else model
    elif way == "gradsum_ddp":
        net = gradsum.DistributedDataParallel(model)
    elif way == "backend":
        net = DistributedDataParallel(model, process_group=dist.new_group(backend="gradsum"))
    else:
        net = DistributedDataParallel(model)
    if way == "attach":
        gradsum.torch.attach(net)
    for step in range(steps):
        optimizer.zero_grad()
        loss = net(draw_ids(gradsum.rank(), step))
        model.table.prefetch(draw_ids(gradsum.rank(), step + 1))
        loss.backward()
        optimizer.step()
    if state := gradsum.full_state_dict(model):
        torch.save((initial, dict(state)), folder / f"{way}.pt")


def refuse_local_steps():
    model = Model(gradsum.HostedEmbedding("local", ROWS, DIM))
    try:
        gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters()), model=model, slack=1)
    except gradsum.GradsumError as error:
        print(error, flush=True)


def endure(path, steps):
    """Train for ``steps``, or until a file appears. Count how often the replicas become whole."""
    table = gradsum.HostedEmbedding("items", 20_000, 16, optimizer="sparse_adam", replicas=2)
    optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(table.parameters(), 0.01), model=table)
    step, repairs, was_whole = 0, -1, False
    while step != steps:
        rows = table(draw_ids(gradsum.rank(), step, 20_000))
        table.prefetch(draw_ids(gradsum.rank(), step + 1, 20_000))
        rows.sin().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        if table.is_replicated and not was_whole:
            repairs += 1
            print(f"whole {repairs}.", file=sys.stderr, flush=True)
        was_whole = table.is_replicated
        if gradsum.push_pull(torch.tensor([float(path.with_name("stop").exists())]), name="stop"):
            steps = steps or step
    table.save(path)
    print(step)


if __name__ == "__main__":
    torch.set_num_threads(1)
    gradsum.init()
    if sys.argv[1] == "endure":
        endure(Path(sys.argv[2]), int(sys.argv[3]) or None)
    else:
        if set(sys.argv[2:]) & {"ddp", "attach", "backend"}:
            dist.init_process_group("gloo")
        for each in sys.argv[2:]:
            train(each, Path(sys.argv[1]))
        refuse_local_steps()
    gradsum.shutdown()
    if dist.is_initialized():
        dist.destroy_process_group()
