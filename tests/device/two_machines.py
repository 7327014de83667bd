"""The default paths of plain torch between two machines, in which the simulator looks for races."""

import contextlib
import functools
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

import gradsum.torch  # noqa: F401 (it takes over the groups)
from gradsum.worker.data_parallel.backend import nccl_links
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum
from tests.device.run import get_simulator
from tests.e2e.stage import scenario
from tests.gpu import async_checks, gather_checks, hook_checks, overlap_checks, sharded_checks
from tests.gpu.blocks import Blocks, compare_step, compute_loss, draw
from tests.support import PROCESS_LIMIT

STAGING_BYTES = 4 << 20


def check_ddp(**options):
    model = DistributedDataParallel(Blocks().cuda(), bucket_cap_mb=0.004, **options)
    for step in range(3):
        compare_step(Blocks(), model, step)


def check_compressed_ddp():
    plain, model = (DistributedDataParallel(Blocks().cuda(), bucket_cap_mb=0.004) for _ in "12")
    with mock.patch.multiple(torch.version, cuda="13.0"):  # DDP asks for both versions
        with mock.patch("torch.cuda.nccl.version", return_value=(2, 27, 0)):
            model.register_comm_hook(None, bf16_compress_hook)
    for step in range(3):
        gradients = []
        for each in plain, model:
            each.zero_grad()
            compute_loss(each(draw(step, dist.get_rank()).cuda())).backward()
            gradients.append([parameter.grad.cpu() for parameter in each.parameters()])
        torch.testing.assert_close(*gradients, rtol=0.02, atol=1e-3)


class Scaling(torch.nn.Module):
    """A layer whose gradient is a fourth of the staging area, and cheap to compute."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(STAGING_BYTES // 16, device="cuda"))

    def forward(self, total):
        return total + self.weight.sum() * (dist.get_rank() + 1)


def check_large_model(wrapper):
    """Sum gradients that need each part of the staging area twice."""
    model = torch.nn.Sequential(*(Scaling() for _ in range(8)))
    if wrapper == "ddp":
        model = DistributedDataParallel(model, bucket_cap_mb=1)
    else:
        shape, names = ((2, 2), ("copies", "shards")) if wrapper == "hsdp" else ((4,), None)
        mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
        policy = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16 if wrapper == "hsdp" else None)
        for module in *model, model:
            fully_shard(module, mesh=mesh, mp_policy=policy)
    for passes in 1, 2:
        model(torch.zeros((), device="cuda")).backward()
        for parameter in model.parameters():
            shard = parameter.grad if wrapper == "ddp" else parameter.grad.to_local()
            shard.record_stream(torch.cuda.current_stream())  # FSDP2 omits it
            assert (shard.cpu() == 2.5 * passes).all()


def check_large_buckets():
    async_checks.check_buckets(async_checks.make_buckets(4 * STAGING_BYTES))


def check_connections(*expected):
    """Require which new groups have connected NCCL. Up to torch 2.14, that can wait for a call."""
    groups = {name: dist.new_group() for name in ("unused", "barrier", "all_reduce")}
    groups["barrier of Gloo"] = dist.new_group(backend="cpu:gloo,cuda:nccl")
    groups["machine"], _ = dist.new_subgroups(2)
    dist.barrier(groups["barrier"])
    dist.barrier(groups["barrier of Gloo"])
    dist.all_reduce(total := torch.ones(1).cuda(), group=groups["all_reduce"])
    assert total.item() == dist.get_world_size()
    backends = {name: group._get_backend(total.device) for name, group in groups.items()}
    connected = [name for name, backend in backends.items() if backend.is_connected]
    assert connected == list(expected or groups), connected


def check_first_call_on_a_thread():
    """Rank 0 does not connect NCCL there, so the others must not launch a call for that."""
    group, total, rank = dist.new_group(), torch.ones(3).cuda(), dist.get_rank()

    def add():
        torch.cuda.set_device(total.device)
        dist.all_reduce(total, group=group)

    with mock.patch.object(nccl_links, "ARRIVAL_TIMEOUT", 0.5), ThreadPoolExecutor(1) as thread:
        add() if rank else thread.submit(add).result(PROCESS_LIMIT)
    dist.broadcast(total.add_(rank), 1, group)
    add()
    assert total.tolist() == [20.0] * 3


def plant_unordered_sum():
    """Add the sums without waiting for the stream on which FSDP has stored the gradients."""
    with mock.patch.object(LateSum, "_follow_writes"), contextlib.suppress(AssertionError):
        overlap_checks.check_habit("reads")


def plant_unawaited_upload():
    """Let ``wait`` return without making its stream wait for the upload."""
    lanes = async_checks.get_lanes()

    def wait(work, data):
        # If a poll saw the upload end, the later read would be safe without the wait.
        with lanes.upload_stream():
            held.enter_context(get_simulator().hold_stream())
        with mock.patch.object(lanes, "wait_event"):
            work.wait()

    with contextlib.ExitStack() as held, contextlib.suppress(AssertionError):
        async_checks.check_in_pass(wait)


WITHOUT_DEVICE = {
    "first calls": functools.partial(check_connections, "barrier", "all_reduce"),
    "first call on a thread": check_first_call_on_a_thread,
}
WITH_DEVICE = {
    "connections": check_connections,
    "ddp": check_ddp,
    "ddp unused": functools.partial(check_ddp, find_unused_parameters=True),
    "ddp views": functools.partial(check_ddp, static_graph=True, gradient_as_bucket_view=True),
    "ddp compressed": check_compressed_ddp,
    **{f"large {it}": functools.partial(check_large_model, it) for it in ("ddp", "hsdp", "fsdp")},
    "large buckets": check_large_buckets,
    **{f"hsdp {name}": check for name, check in hook_checks.CHECKS.items()},
    # The simulator's NCCL has no PREMUL_SUM.
    **{f"call {name}": check for name, check in sharded_checks.CALLS.items() if name != "factors"},
    **{
        f"scatters {habit}": functools.partial(overlap_checks.check_habit, habit)
        for habit in ("float32", "divided", "uneven", "reads", "alias", "large")
    },
    **{f"gathers {name}": gather_checks.CHECKS[name] for name in ("fsdp1", "uneven", "own")},
    **{f"async {name}": check for name, check in async_checks.CHECKS.items()},
}
PLANTED = {"unawaited upload": plant_unawaited_upload, "unordered sum": plant_unordered_sum}


def _find_faults(check):
    """Run a check, and return what the simulator has reported meanwhile."""
    faults = get_simulator().faults
    check()
    torch.cuda.synchronize()
    found = list(faults)
    faults.clear()
    return found


# These sums bypass the servers, so the runner sees no progress, and the limit is for all checks.
@scenario(ranks=(4,), services=("keys auto",), limit=500.0)
def run_checks(stage):
    """Return the faults of each check."""
    device, faults = torch.device("cuda", stage.rank % 2), {}
    for device_id, checks in (None, WITHOUT_DEVICE), (device, WITH_DEVICE | PLANTED):
        store = dist.FileStore(str(stage.folder / f"store of {device_id is None}"), stage.size)
        place = {"rank": stage.rank, "world_size": stage.size, "device_id": device_id}
        dist.init_process_group("nccl", store=store, **place)
        faults |= {name: _find_faults(check) for name, check in checks.items()}
        stage.meet()
        dist.destroy_process_group()
    return faults
