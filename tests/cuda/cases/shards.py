"""The costs, the order and the forms of all-gathers and reduce-scatters between machines."""

import functools
import threading
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

from tests.cuda.cases import models, observations, replicas
from tests.cuda.sizes import GRADIENT_BYTES, WIDTH
from tests.gpu import async_checks
from tests.gpu import sharded_checks as checks
from tests.gpu.sharded_checks import Data, expect_carried


def weights(policy):
    return checks.compare_weights(policy)


def form(name):
    checks.CALLS[name]()


def _measure(run):
    carried = checks.count_carried()
    return observations.measure_costs(run) | {"carried": checks.count_carried() - carried}


def call_costs():
    """Measure single calls of the large model's size."""
    data = Data(count=GRADIENT_BYTES // 2 // dist.get_world_size(), dtype=torch.bfloat16)
    calls = dict.fromkeys(("gather", "second", "cached"), data.gather) | {"scatter": data.scatter}
    result = {name: _measure(call) for name, call in calls.items()}
    data.check()
    return result


def async_costs():
    """Measure a pass that scatters the large model's size in eight calls."""
    buckets = async_checks.make_buckets(GRADIENT_BYTES)
    return _measure(functools.partial(async_checks.check_buckets, buckets))


def pass_costs(units):
    """Measure a pass of the large model, which is gathered in "layers" or "whole"."""

    def measure(is_stock):
        model, inputs = models.make_large(), models.draw(0, 1, WIDTH, dtype=torch.bfloat16)
        for module in *(model.blocks if units == "layers" else ()), model:
            fully_shard(module, mesh=checks.get_mesh(is_stock), reshard_after_forward=True)
        kept.append(model)  # or a collection would lower the next peak
        return _measure(lambda: model(inputs).sum().backward())

    kept = []
    Data().gather()  # releases the output of NCCL's last call, which would lower a peak too
    return {"stock": measure(True), "ours": measure(False)}


def orders(seeds):
    """Return NCCL's launches in a step for each seed of the delays, and those of the warm-up."""
    delays, runs, carried = models.Delays(), [], checks.count_carried()
    models.get_mesh()
    model = checks.make_model(between=functools.partial(models.Neighbor, delays, False))
    for seed in range(int(seeds) + 1):
        first = observations.count_launches()
        delays.reseed(seed)
        delays.pause()
        checks.take_step(model, seed)
        runs.append(observations.list_launches(first))
    return {"warm_up": runs[:1], "runs": runs[1:], "carried": checks.count_carried() - carried}


def padding():
    """Count the NaNs in the inputs of a machine's sums, as TORCH_NCCL_NAN_CHECK does."""
    data, counts = Data(), []

    def count_nans(operation, values):
        counts.append(int(np.isnan(np.frombuffer(values, np.float32)).sum()))

    def spoil(*shape, create=torch.empty, **options):
        tensor = create(*shape, **options)
        if tensor.is_cuda:
            tensor.view(-1).view(torch.uint8).fill_(0xFF)
        return tensor

    with mock.patch.object(torch, "empty", spoil), observations.observe_calls(count_nans):
        data.scatter()
    data.check_scatter()
    return counts


@replicas.use_side_stream()
def captured_calls():
    """Capture a gather and a scatter, and then make them outside of the graph."""
    inside, outside = Data(1), Data(2)

    def run_calls():
        inside.gather()
        inside.scatter(async_op=True).wait()

    with expect_carried():
        result = replicas.capture(run_calls)
    with expect_carried(1, 1):
        outside.gather()
        outside.scatter()
    inside.check()
    outside.check()
    return result


def save():
    """Train while another thread plans, writes and completes a checkpoint, and then load it."""
    has_trained = threading.Event()

    class Writer(dcp.FileSystemWriter):
        def write_data(self, *args):
            assert has_trained.wait(300)
            return super().write_data(*args)

    model, plain, group = checks.make_model(), checks.make_model(), dist.new_group(backend="gloo")
    for step in range(3):
        checks.take_step(plain, step)
    checks.take_step(model, 0)
    saved = checks.read_weights(model)
    saving = dcp.async_save(model.state_dict(), storage_writer=Writer("saved"), process_group=group)
    checks.take_step(model, 1)
    has_trained.set()
    checks.take_step(model, 2)
    saving.result()
    trained = checks.read_weights(model)
    dcp.load(model.state_dict(), checkpoint_id="saved")
    return {
        "moved": float((trained - saved).abs().max()),
        "training_error": float((trained - checks.read_weights(plain)).abs().max()),
        "loading_error": float((saved - checks.read_weights(model)).abs().max()),
    }
