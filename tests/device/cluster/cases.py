"""What the ranks of a cluster do. Each case returns what the tests assert."""

import contextlib
import functools
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy

from tests.device import simulator
from tests.device.cluster import WIDTH
from tests.device.cluster.models import GPUS, Delays, Neighbor, get_mesh, make_large, make_small
from tests.device.simulator import costs, nccl

WARM_UP = 2  # steps in which DDP chooses its buckets, and gradsum learns the model
PATIENCE = 15.0 * GPUS  # seconds that the late machine waits for the other one


def _get_local(tensor):
    return getattr(tensor, "to_local", lambda: tensor)().detach()


def _record_gradients(model):
    """Tell the race checker what FSDP2 ensures without ``record_stream``: see scenarios/fsdp.py."""
    for parameter in model.parameters():
        if hasattr(parameter.grad, "to_local") and parameter.grad.is_cuda:
            _get_local(parameter.grad).record_stream(torch.cuda.current_stream())


def _list_values(tensors):
    return [_get_local(each).cpu().flatten().tolist() for each in tensors if each is not None]


def _list_launches(first):
    return [each[:3] for each in nccl.launches[first:]]


# -- costs and overlap ---------------------------------------------------------------------------


def large(place):
    """Measure each step of the large model. In the last one, the second machine is late."""
    before = torch.cuda.memory_allocated()
    options = {"bucket_cap_mb": 2} if place.wrapper == "ddp" else {}
    model, steps, late = place.wrap(make_large(), **options), [], {}
    for step in range(WARM_UP + 2):
        model.zero_grad()
        torch.cuda.reset_peak_memory_stats()
        start = costs.read()
        inputs = place.draw(step, 1, WIDTH, dtype=torch.bfloat16).requires_grad_()
        loss = model(inputs).sum()
        if step <= WARM_UP or place.case.startswith("stock"):
            loss.backward()
        else:
            late = _run_late_pass(place, inputs, loss)
        _record_gradients(model)
        torch.cuda.synchronize()
        end = costs.read()
        steps.append(
            {
                "to_host": end.to_host - start.to_host,
                "to_device": end.to_device - start.to_device,
                "device": end.device_peak - before,
            }
        )
    return {"pinned": end.pinned_peak, "shared": end.shared_peak, "steps": steps, **late}


def _run_late_pass(place, inputs, loss):
    """Run a backward pass that the second machine starts once the first has launched all layers."""
    result = {}

    def end_launches(gradient):
        result.update(waits=dict(costs.waits), syncs=dict(simulator.syncs))
        place.announce("launched")

    inputs.register_hook(end_launches)
    place.meet("forward")
    if place.machine:
        result["is_released"] = place.wait_for("launched", range(GPUS), PATIENCE)
    costs.waits.clear(), simulator.syncs.clear()
    loss.backward()
    return result


# -- the order of NCCL's launches ----------------------------------------------------------------


def orders(place, seeds, planted=""):
    """Return NCCL's launches in a step for each seed of the delays, and those of the warm-up."""
    delays, runs = Delays(), []
    get_mesh()
    model = make_small(between=functools.partial(Neighbor, delays, bool(planted)))
    model = place.wrap(model, **({"bucket_cap_mb": 0.001} if place.wrapper == "ddp" else {}))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    nccl.before_call.append(delays.pause)
    for seed in range(-WARM_UP, int(seeds)):
        first = len(nccl.launches)
        delays.reseed(seed, place.rank)
        optimizer.zero_grad()
        loss = model(place.draw(seed + WARM_UP, 3, 7)).square().mean()
        delays.pause()
        loss.backward()
        _record_gradients(model)
        optimizer.step()
        runs.append(_list_launches(first))
    nccl.before_call.clear()
    weights = _list_values(model.parameters())
    return {"warm_up": runs[:WARM_UP], "runs": runs[WARM_UP:], "weights": weights}


# -- weights -------------------------------------------------------------------------------------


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


def weights(place, name):
    """Train the small model, and return its weights, its last gradients and the loss scale."""
    practice, is_ddp = PRACTICES[name], place.wrapper == "ddp"
    options = {"bucket_cap_mb": 0.001, **practice.ddp} if is_ddp else practice.fsdp
    model = place.wrap(make_small(practice.dtype), **options)
    forward = model
    if practice.compiles:
        dist._DEFAULT_FIRST_BUCKET_BYTES = 1024  # Dynamo splits the graph at DDP's buckets
        forward = torch.compile(model, backend="aot_eager")
    optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.5)
    scaler = torch.amp.GradScaler("cuda", 1024.0, enabled=practice.scales)
    for step in range(WARM_UP + 3):
        optimizer.zero_grad()
        for index in range(practice.passes):
            inputs = place.draw(10 * step + index, 3, 7, dtype=practice.dtype)
            # With DDP, a block is unused on some ranks in one step, and on all in another.
            is_skipping = step == WARM_UP or (is_ddp and (place.rank + step) % 3 == 0)
            skipped = 1 if practice.skips_block and is_skipping else None
            with _choose_sums(model, not practice.skips_sums or index == practice.passes - 1):
                with torch.autocast("cuda", torch.float16, enabled=practice.scales):
                    loss = (forward(inputs, skipped).float() - inputs[:, :1]).square().mean()
                overflows = practice.scales and step == WARM_UP and place.rank == GPUS + 1
                scaler.scale(loss * (1e30 if overflows else 1)).backward()
            _record_gradients(model)
        scaler.step(optimizer)
        scaler.update()
    return {
        "scale": scaler.get_scale(),
        "weights": _list_values(model.parameters()),
        "gradients": _list_values(each.grad for each in model.parameters()),
    }


def _choose_sums(model, is_summed):
    if hasattr(model, "set_requires_gradient_sync"):
        model.set_requires_gradient_sync(is_summed)
    elif not is_summed:
        return model.no_sync()
    return contextlib.nullcontext()


def extremes(place):
    """Average float16 gradients whose sum would overflow, as it does with stock FSDP2."""
    layer = torch.nn.Linear(101, 1, bias=False)
    model, gradients = place.wrap(layer.to("cuda", torch.float16)), []
    for _ in range(WARM_UP + 1):
        model.zero_grad()
        value = 49152.0 + 8192 * place.machine
        model(torch.full((1, 101), value, dtype=torch.float16, device="cuda")).sum().backward()
        gradients += _list_values([layer.weight.grad])[0]
    return {"gradients": gradients}


def means(place, name):
    """Average gradients whose sum is exact, and count the calls of the last backward pass."""
    model = place.wrap(torch.nn.Linear(1001, 1, bias=False).cuda(), **PRACTICES[name].ddp)
    found, wanted, size = [], [], dist.get_world_size()
    for step in range(WARM_UP + 2):
        rows = torch.randint(256, (size, 1001), generator=torch.Generator().manual_seed(step))
        model.zero_grad()
        loss, first = model(rows[place.rank].float().cuda()).sum(), len(nccl.launches)
        simulator.syncs.clear()
        loss.backward()
        syncs = sum(simulator.syncs.values())
        found += _list_values([model.module.weight.grad])
        wanted.append((rows.sum(0) / size).tolist())
    scatters = sum("reduce_scatter" in each.operation for each in nccl.launches[first:])
    return {"found": found, "wanted": wanted, "scatters": scatters, "syncs": syncs}


# -- the capture of a graph ----------------------------------------------------------------------


def _capture(run):
    """Capture a function, and return NCCL's launches in it, and the bytes that cross the bus."""
    torch.cuda.synchronize()
    first, start = len(nccl.launches), costs.read()
    with torch.cuda.graph(torch.cuda.CUDAGraph(), stream=torch.cuda.current_stream()):
        run()
    end = costs.read()
    crossed = end.to_host + end.to_device - start.to_host - start.to_device
    return {"launches": _list_launches(first), "crossed": crossed}


def captured(place):
    """Capture ``all_reduce``, or a backward pass that also runs outside of the graph."""
    with torch.cuda.stream(torch.cuda.Stream()):
        if place.wrapper == "call":
            tensor = torch.full((1000,), place.rank + 1.0, device="cuda")
            dist.all_reduce(tensor.clone())
            return _capture(lambda: dist.all_reduce(tensor)) | {"sums": tensor.unique().tolist()}
        model, inputs = place.wrap(make_small(), bucket_cap_mb=0.001), place.draw(0, 3, 7)

        def step():
            model.zero_grad()
            model(inputs).square().mean().backward()

        for _ in range(WARM_UP + 1):
            step()
        expected = _list_values(each.grad for each in model.parameters())
        try:
            result = _capture(step)
        except Exception as error:
            return {"error": str(error)}
        gradients = _list_values(each.grad for each in model.parameters())
        return result | {"expected": expected, "gradients": gradients}
