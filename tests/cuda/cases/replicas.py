"""The costs, the order and the weights of DDP and HSDP. ``wrapper`` is "ddp" or "fsdp"."""

import contextlib
import functools
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy

from tests.cuda.cases import observations
from tests.cuda.cases.common import RANK
from tests.cuda.cases.models import (
    GPUS,
    MACHINE,
    Delays,
    Neighbor,
    draw,
    get_mesh,
    make_large,
    make_small,
    run_late_pass,
    wrap,
)
from tests.cuda.sizes import WIDTH

WARM_UP = 2  # steps in which DDP chooses its buckets, and gradsum learns the model


def list_values(tensors):
    """Return this rank's elements of each tensor."""
    present = [each.detach() for each in tensors if each is not None]
    shards = [each.to_local() if hasattr(each, "to_local") else each for each in present]
    return [each.cpu().flatten().tolist() for each in shards]


def large(wrapper, punctual=""):
    """Measure each step of the large model. In the last, the second machine may be late."""
    before = torch.cuda.memory_allocated()
    options = {"bucket_cap_mb": 2} if wrapper == "ddp" else {}
    model, steps, late = wrap(make_large(), wrapper, **options), [], {}

    def take_step():
        inputs = draw(len(steps), 1, WIDTH, dtype=torch.bfloat16).requires_grad_()
        loss = model(inputs).sum()
        if len(steps) <= WARM_UP or punctual:
            loss.backward()
        else:
            late.update(run_late_pass(inputs, loss))

    for _ in range(WARM_UP + 2):
        model.zero_grad()
        costs = observations.measure_costs(take_step)
        steps.append(costs | {"device": torch.cuda.max_memory_allocated() - before})
    return {"steps": steps, **late}


def orders(wrapper, seeds, planted=""):
    """Return NCCL's launches in a step for each seed of the delays, and those of the warm-up."""
    delays, runs = Delays(), []
    get_mesh()
    model = make_small(between=functools.partial(Neighbor, delays, bool(planted)))
    model = wrap(model, wrapper, **({"bucket_cap_mb": 0.001} if wrapper == "ddp" else {}))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for seed in range(-WARM_UP, int(seeds)):
        first = observations.count_launches()
        delays.reseed(seed)
        optimizer.zero_grad()
        loss = model(draw(seed + WARM_UP, 3, 7)).square().mean()
        delays.pause()
        loss.backward()
        optimizer.step()
        runs.append(observations.list_launches(first))
    weights = list_values(model.parameters())
    return {"warm_up": runs[:WARM_UP], "runs": runs[WARM_UP:], "weights": weights}


class Practice(NamedTuple):
    """A way to train. ``ddp`` and ``fsdp`` are the options of these wrappers."""

    dtype: torch.dtype = torch.float32
    passes: int = 1
    skips_sums: bool = False  # in all passes of a step but the last
    skips_block: bool = False
    scales: bool = False
    compiles: bool = False
    ddp: dict = {}
    fsdp: dict = {}


PRACTICES = {
    "float32": Practice(),
    "bfloat16": Practice(torch.bfloat16),
    "accumulation": Practice(passes=2),
    "no_sync": Practice(passes=3, skips_sums=True),
    "unused": Practice(skips_block=True, ddp={"find_unused_parameters": True}),
    "scaler": Practice(scales=True),
    "views": Practice(torch.bfloat16, passes=2, ddp={"gradient_as_bucket_view": True}),
    "static": Practice(ddp={"static_graph": True}),
    "compiled": Practice(compiles=True),
    "mixed": Practice(fsdp={"mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32)}),
    "cast": Practice(fsdp={"mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)}),
    "offload": Practice(fsdp={"offload_policy": CPUOffloadPolicy()}),
}


def weights(wrapper, name):
    """Train the small model, and return its weights, its last gradients and the loss scale."""
    practice, is_ddp = PRACTICES[name], wrapper == "ddp"
    options = {"bucket_cap_mb": 0.001, **practice.ddp} if is_ddp else practice.fsdp
    model = wrap(make_small(practice.dtype), wrapper, **options)
    forward = model
    if practice.compiles:
        dist._DEFAULT_FIRST_BUCKET_BYTES = 1024  # Dynamo splits the graph at DDP's buckets
        forward = torch.compile(model, backend="aot_eager")
    optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.5)
    scaler = torch.amp.GradScaler("cuda", 1024.0, enabled=practice.scales)
    for step in range(WARM_UP + 3):
        optimizer.zero_grad()
        for index in range(practice.passes):
            inputs = draw(10 * step + index, 3, 7, dtype=practice.dtype)
            # With DDP, a block is unused on some ranks in one step, and on all in another.
            is_skipping = step == WARM_UP or (is_ddp and (RANK + step) % 3 == 0)
            skipped = 1 if practice.skips_block and is_skipping else None
            with _choose_sums(model, not practice.skips_sums or index == practice.passes - 1):
                with torch.autocast("cuda", torch.float16, enabled=practice.scales):
                    loss = (forward(inputs, skipped).float() - inputs[:, :1]).square().mean()
                overflows = practice.scales and step == WARM_UP and RANK == GPUS + 1
                scaler.scale(loss * (1e30 if overflows else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    return {
        "scale": scaler.get_scale(),
        "weights": list_values(model.parameters()),
        "gradients": list_values(each.grad for each in model.parameters()),
    }


def _choose_sums(model, is_summed):
    if hasattr(model, "set_requires_gradient_sync"):
        model.set_requires_gradient_sync(is_summed)
    elif not is_summed:
        return model.no_sync()
    return contextlib.nullcontext()


def extremes():
    """Average float16 gradients whose sum would overflow, as it does with stock FSDP2."""
    layer = torch.nn.Linear(101, 1, bias=False)
    model, gradients = wrap(layer.to("cuda", torch.float16), "ddp"), set()
    for _ in range(WARM_UP + 1):
        model.zero_grad()
        value = 49152.0 + 8192 * MACHINE
        model(torch.full((1, 101), value, dtype=torch.float16, device="cuda")).sum().backward()
        gradients.update(*list_values([layer.weight.grad]))
    return list(gradients)


def means(name):
    """Average gradients whose sum is exact, and count the calls of the last backward pass."""
    model = wrap(torch.nn.Linear(1001, 1, bias=False).cuda(), "ddp", **PRACTICES[name].ddp)
    found, wanted, size = [], [], dist.get_world_size()
    for step in range(WARM_UP + 2):
        rows = torch.randint(256, (size, 1001), generator=torch.Generator().manual_seed(step))
        model.zero_grad()
        loss = model(rows[RANK].float().cuda()).sum()
        first = observations.count_launches()
        earlier_waits = observations.count_waits()
        loss.backward()
        waits = observations.count_waits() - earlier_waits
        found += list_values([model.module.weight.grad])
        wanted.append((rows.sum(0) / size).tolist())
    scatters = observations.count_scatters(first)
    return {"found": found, "wanted": wanted, "scatters": scatters, "waits": waits}


def capture(run):
    """Capture a function and replay it. Return NCCL's launches, and the bytes over the bus."""
    graph, first = torch.cuda.CUDAGraph(), observations.count_launches()
    copied = sum(observations.count_copied_bytes())
    with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
        run()
    copied = sum(observations.count_copied_bytes()) - copied
    graph.replay()
    return {"launches": observations.list_launches(first), "copied": copied}


@contextlib.contextmanager
def use_side_stream():
    """The default stream cannot be captured."""
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        yield
    torch.cuda.synchronize()


@use_side_stream()
def captured_sum():
    tensor = torch.full((1000,), RANK + 1.0, device="cuda")
    dist.all_reduce(tensor.clone())
    return capture(lambda: dist.all_reduce(tensor)) | {"sums": list(set(tensor.tolist()))}


@use_side_stream()
def captured_pass():
    """Capture a step of DDP that also runs outside of the graph."""
    model, inputs = wrap(make_small(), "ddp", bucket_cap_mb=0.001), draw(0, 3, 7)

    def take_step():
        model.zero_grad()
        model(inputs).square().mean().backward()

    for _ in range(11):  # DDP times its first ten steps with events
        take_step()
    expected = list_values(each.grad for each in model.parameters())
    result = capture(take_step)
    gradients = list_values(each.grad for each in model.parameters())
    return result | {"expected": expected, "gradients": gradients}
