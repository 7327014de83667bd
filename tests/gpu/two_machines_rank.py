"""A rank on one of two machines. Started by test_two_machines.py.

Each check counts the elements that differ from those of one process. Slow kernels precede each
gradient and each upload, and the device does the counting, so that a missing wait shows.
"""

import copy
import json
import os
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gradsum
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.lanes import Lanes

RANK = int(os.environ["RANK"])
CYCLES = 20_000_000  # about 10 ms
WIDTH = 2048  # a layer has 16 MiB, so a bucket of all layers has several chunks
STEPS = 4


class SlowBackward(nn.Module):
    def forward(self, values):
        values.register_hook(lambda _: torch.cuda._sleep(CYCLES))
        return values.tanh()


def make_model(dtype=torch.float32):
    torch.manual_seed(0)
    layers = [nn.Sequential(nn.Linear(WIDTH, WIDTH), SlowBackward()) for _ in range(3)]
    return nn.Sequential(*layers).to("cuda", dtype)


def draw(rank, step, shape, dtype):
    generator = torch.Generator().manual_seed(2 * step + rank)
    return (10 * torch.randn(shape, generator=generator)).to("cuda", dtype)


def run_backward(model, batch, autocast):
    model.zero_grad()
    with torch.autocast("cuda", torch.bfloat16, enabled=autocast):
        loss = model(batch).float().square().sum()
    loss.backward()


def compute_means(model, batches, autocast):
    """Return the mean of both ranks' gradients, without communication."""
    halves = []
    for batch in batches:
        run_backward(model, batch, autocast)
        halves.append([parameter.grad / 2 for parameter in model.parameters()])
    return list(map(torch.add, *halves, strict=True))


def count_wrong_gradients(alone, model, read_gradients, *, autocast=False, stream=None):
    dtype = next(alone.parameters()).dtype
    counts = []
    for step in range(STEPS):
        batches = [draw(rank, step, (8, WIDTH), dtype) for rank in range(2)]
        means = compute_means(alone, batches, autocast)
        torch.cuda.synchronize()
        with torch.cuda.stream(stream) if stream else nullcontext():
            run_backward(model, batches[RANK], autocast)
            for gradient, mean in zip(read_gradients(), means, strict=True):
                own = mean if gradient.shape == mean.shape else mean.chunk(2)[RANK]
                counts.append(gradient.ne(own).sum())
        torch.cuda.synchronize()
    return int(sum(counts))


def check_ddp(dtype=torch.float32, *, autocast=False, has_stream=False, **options):
    alone = make_model(dtype)
    stream = torch.cuda.Stream() if has_stream else None
    local = copy.deepcopy(alone)
    torch.cuda.synchronize()
    with torch.cuda.stream(stream):
        model = DistributedDataParallel(local, **options)

    def read_gradients():
        return [parameter.grad for parameter in model.parameters()]

    return count_wrong_gradients(alone, model, read_gradients, autocast=autocast, stream=stream)


def check_fsdp2():
    model = make_model()
    for module in (*model, model):
        fully_shard(module)

    def read_gradients():
        return [parameter.grad.to_local() for parameter in model.parameters()]

    return count_wrong_gradients(make_model(), model, read_gradients)


def check_optimizer():
    gradsum.init()
    model = make_model()
    inner = torch.optim.SGD(model.parameters(), lr=0.0)
    optimizer = gradsum.DistributedOptimizer(inner, model.named_parameters())

    def read_gradients():
        optimizer.step()
        return [parameter.grad for parameter in model.parameters()]

    return count_wrong_gradients(make_model(), model, read_gradients)


def check_sums(sizes, dtypes=(torch.float32,)):
    counts = []
    for step, size in enumerate(sizes):
        for dtype in dtypes:
            parts = [draw(rank, step, (size,), dtype) for rank in range(2)]
            tensor = torch.zeros_like(parts[RANK])
            torch.cuda._sleep(CYCLES)
            tensor.copy_(parts[RANK])
            dist.all_reduce(tensor)
            counts.append(tensor.ne(parts[0] + parts[1]).sum())
    return int(sum(counts))


def drop_waits(run):
    """Return a method of Lanes that starts its copy without waiting for the data."""
    return lambda lanes, work, uses, _: run(lanes, work, uses, ())


def check_fault(check, methods):
    with patch.multiple(Lanes, **methods):
        return check()


def upload_slowly(lanes, work, uses, after, run=Lanes.run_inbound):
    return run(lanes, lambda: (torch.cuda._sleep(CYCLES), work()), uses, after)


def count_served_bytes():
    return default.get().session.io_thread.core.links.plain_bytes_sent


DTYPES = torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int32, torch.int64
CHECKS = {
    "small sums": partial(check_sums, (1, 1, 1001, 65_536), DTYPES),
    "large sums": partial(check_sums, (300_001, 20_000_003, 20_000_003)),
    "float32": check_ddp,
    "autocast": partial(check_ddp, autocast=True),
    "bfloat16": partial(check_ddp, torch.bfloat16),
    "one bucket": partial(check_ddp, bucket_cap_mb=200),
    "bucket views": partial(check_ddp, gradient_as_bucket_view=True, bucket_cap_mb=1),
    "side stream": partial(check_ddp, has_stream=True),
    "fsdp2": check_fsdp2,
}
check_sum = partial(check_sums, [1001] * 8)
NO_WAIT = {"wait_event": lambda *_: None}
FAULTS = {
    "download of a sum": (check_sum, {"run_outbound": drop_waits(Lanes.run_outbound)}),
    "upload of a sum": (check_sum, NO_WAIT),
    "download of a bucket": (check_ddp, {"run_staged": drop_waits(Lanes.run_staged)}),
    # A bucket's future also waits for the stream on which it completes.
    "upload of a bucket": (check_ddp, NO_WAIT | {"inbound_stream": lambda _: nullcontext()}),
}


# With one ID for both machines, NCCL would sum DDP's buckets.
@patch("gradsum.worker.data_parallel.hierarchical.choice.machine", lambda: f"machine {RANK}")
def main():
    torch.cuda.set_device(0)
    dist.init_process_group("nccl")
    found = {"nccl": dist.group.WORLD.has_nccl}
    with patch.object(Lanes, "run_inbound", upload_slowly):
        before = count_served_bytes()
        found["wrong"] = {name: check() for name, check in CHECKS.items()}
        found["served"] = count_served_bytes() - before
        found["wrong"]["optimizer"] = check_optimizer()
        found["planted"] = {name: check_fault(*fault) for name, fault in FAULTS.items()}
    print(json.dumps(found), flush=True)
    Path(f"{RANK}.json").write_text(json.dumps(found))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
