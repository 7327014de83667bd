"""The cases of a cluster under ``--collectives``."""

import contextlib
import functools
import json
import os
import signal
import threading
import traceback
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

from gradsum.worker.data_parallel.fsdp.late_sums import LateSum
from tests.device import simulator
from tests.device.cluster import GRADIENT_BYTES, WIDTH, cases, models
from tests.device.simulator import costs, nccl
from tests.gpu import async_checks, gather_checks, overlap_checks
from tests.gpu import sharded_checks as checks
from tests.gpu.sharded_checks import Data, expect_carried


def sharded_weights(place, policy):
    return checks.compare_weights(policy)


def sharded_form(place, name):
    try:
        checks.CALLS[name]()
    except AssertionError:
        return {"error": traceback.format_exc()}
    return {"error": None}


def sharded_overlap(place, habit):
    return {"ahead": overlap_checks.check_habit(habit)}


def sharded_gathers(place, name):
    gather_checks.CHECKS[name]()
    return {}


def sharded_async(place, name):
    async_checks.CHECKS[name]()
    return {}


def sharded_unawaited(place):
    """Let ``wait`` return without making its stream wait for the upload."""
    lanes = async_checks.get_lanes()

    def wait(work, data):
        # If a poll saw the upload end, the later read would be safe without the wait.
        with lanes.upload_stream():
            held.enter_context(simulator.hold_stream())
        with mock.patch.object(lanes, "wait_event"):
            work.wait()

    with contextlib.ExitStack() as held, contextlib.suppress(AssertionError):
        async_checks.check_in_pass(wait)
    torch.cuda.synchronize()
    found = dict(simulator.faults)
    simulator.faults.clear()
    return {"found": found}


def sharded_async_costs(place):
    """Measure a pass that scatters the large model's size in eight calls."""
    count = GRADIENT_BYTES // 16 // dist.get_world_size()
    buckets = [Data(seed, count=count, dtype=torch.bfloat16) for seed in range(8)]
    async_checks.get_group()
    result = _measure(lambda: async_checks.run_pass(lambda: list(map(async_checks.start, buckets))))
    for data in buckets:
        data.check_scatter()
    return result


def sharded_planted(place):
    """Add the sums without waiting for the stream on which FSDP has stored the gradients."""
    with mock.patch.object(LateSum, "_follow_writes"), contextlib.suppress(AssertionError):
        overlap_checks.check_habit("reads")
    torch.cuda.synchronize()
    found = dict(simulator.faults)
    simulator.faults.clear()
    return {"found": found}


def _measure(run):
    """Return what a function costs. Pinned memory includes what torch has cached before."""
    torch.cuda.synchronize()
    torch.cuda.reset_peak_memory_stats()
    start, carried = costs.read(), checks.count_carried()
    run()
    torch.cuda.synchronize()
    end = costs.read()
    return {
        "to_host": end.to_host - start.to_host,
        "to_device": end.to_device - start.to_device,
        "device": end.device_peak - start.device_peak,
        "pinned": end.pinned_peak + end.shared_peak,
        "carried": checks.count_carried() - carried,
    }


def sharded_costs(place):
    """Measure single calls of the large model's size."""
    data = Data(count=GRADIENT_BYTES // 2 // dist.get_world_size(), dtype=torch.bfloat16)
    calls = dict.fromkeys(("gather", "second", "cached"), data.gather) | {"scatter": data.scatter}
    result = {name: _measure(call) for name, call in calls.items()}
    data.check()
    return result


def sharded_large(place, units):
    """Measure a pass of the large model, which is gathered in "layers" or "whole"."""

    def measure(is_stock):
        model, inputs = models.make_large(), place.draw(0, 1, WIDTH, dtype=torch.bfloat16)
        for module in *(model.blocks if units == "layers" else ()), model:
            fully_shard(module, mesh=checks.get_mesh(is_stock), reshard_after_forward=True)
        kept.append(model)  # or a collection would lower the next peak
        return _measure(lambda: model(inputs).sum().backward())

    kept = []
    Data().gather()  # releases the output of NCCL's last call, which would lower a peak too
    return {"stock": measure(True), "ours": measure(False)}


def sharded_orders(place, seeds):
    """Return NCCL's launches in a step for each seed of the delays, and those of the warm-up."""
    delays, runs, carried = models.Delays(), [], checks.count_carried()
    models.get_mesh()
    model = checks.make_model(between=functools.partial(models.Neighbor, delays, False))
    nccl.before_call.append(delays.pause)
    for seed in range(int(seeds) + 1):
        first = len(nccl.launches)
        delays.reseed(seed, place.rank)
        delays.pause()
        checks.take_step(model, seed)
        runs.append(cases._list_launches(first))
    nccl.before_call.clear()
    return {"warm_up": runs[:1], "runs": runs[1:], "carried": checks.count_carried() - carried}


def sharded_padding(place):
    """Count the NaNs in the inputs of a machine's sums, as TORCH_NCCL_NAN_CHECK does."""
    data, counts, launch = Data(), [], nccl._launch

    def inspect(backend, operation, call, args, outputs):
        counts.append(int(args[1].isnan().sum()))
        launch(backend, operation, call, args, outputs)

    with mock.patch.object(nccl, "_launch", inspect):
        data.scatter()
    data.check_scatter()
    return {"nans": counts}


def sharded_capture(place):
    """Capture a gather and a scatter, and then make them outside of the graph."""
    with torch.cuda.stream(torch.cuda.Stream()):
        inside, outside = Data(1), Data(2)
        with expect_carried():
            result = cases._capture(lambda: (inside.gather(), inside.scatter(async_op=True).wait()))
        with expect_carried(1, 1):
            outside.gather(), outside.scatter()
        inside.check(), outside.check()
    return result


def sharded_save(place):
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


def sharded_death(place, name):
    """Kill the last rank within NCCL's part of the third call. The others report, and exit."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the launcher would end them first
    victim, result = dist.get_world_size() - 1, {"are_right": [], "error": ""}
    for index in range(6):
        data = Data(index, count=checks.COUNT // 2)
        if index == 2:
            place.meet("two calls")
            if place.rank == victim:
                nccl.before_call.append(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        try:
            getattr(data, name)()
        except RuntimeError as error:
            result["error"] = str(error)
            break
        found, wanted = (data.gathered, data.rows) if name == "gather" else (data.reduced, data.sum)
        result["are_right"].append(torch.equal(found.cpu(), wanted.flatten()))
    Path(f"{place.case}.{place.rank}.json").write_text(json.dumps(result))
    place.announce("reported")
    place.wait_for("reported", range(victim))
    raise SystemExit(1)
