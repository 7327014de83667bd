"""``--verify`` accepts right results and finds planted faults.

The check lasts for the whole job here, and records a mismatch instead of ending the job.
"""

import math
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed import fsdp

from gradsum.worker.data_parallel.backend import work
from gradsum.worker.data_parallel.backend.verify import job
from gradsum.worker.data_parallel.backend.verify.group import GroupSampler
from gradsum.worker.data_parallel.backend.verify.samples import SumSamples
from gradsum.worker.data_parallel.fsdp import deferred_shards
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum
from gradsum.worker.data_parallel.hierarchical import two_level_sums
from gradsum.worker.data_parallel.sharded import gpu_gathers, pieces
from gradsum.worker.data_parallel.sharded.windows import WindowLayout
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.lanes import Lanes
from tests.cuda.cases import calls, training
from tests.cuda.cases.common import DEVICE, RANK, SIZE, compute_loss, make_batch, train
from tests.gpu.gather_checks import count_early

job.STEPS = job.IDLE_STEPS = job.MOST_CALLS = math.inf
DELAY = calls.CYCLES_PER_SECOND  # long enough for a host that is busy


def _spy(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def _check(run):
    """Return what the check finds in ``run()``, and the value of that."""
    verification = default.get().features.find(job.Verification)
    tally = job.Tally()
    with (
        mock.patch.object(verification, "_fail") as fail,
        mock.patch.object(verification, "_tally", tally),
        _spy(SumSamples, "_sample_late_result") as late,
        count_early() as early,
    ):
        value = run()
        verification.wait_for_samples()
    return {
        "value": value,
        "mismatches": [call.args[0] for call in fail.call_args_list],
        "late": late.call_count,
        "early": early.call_count,
    } | vars(tally)


def _check_twice(run):
    """Like ``_check``, but also return the value and the overlap without any samples."""
    with (
        # A mock would keep its arguments, and so an alias of the gradients.
        mock.patch.object(GroupSampler, "_choose_subject", lambda *args, **kwargs: None),
        _spy(deferred_shards, "call_when_final") as late,
        count_early() as early,
    ):
        value = run()
    return _check(run) | {"unchecked": [value, late.call_count, early.call_count]}


def _accumulate(model, steps=3):
    """Train with two backward passes in each step."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    losses = []
    for _ in range(steps):
        optimizer.zero_grad()
        for scale in 1, 2:
            loss = compute_loss(model(make_batch() * scale))
            loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


def _shard_halves(**options):
    return training._shard(mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16), **options)


def ddp():
    return _check_twice(lambda: train(training._replicate(bucket_cap_mb=0.2)))


def fsdp2():
    return _check_twice(lambda: _accumulate(_shard_halves()))


def fsdp2_without_synchronizing():
    """Neither the samples nor the checks of FSDP2's first pass upset a script that forbids it."""
    batch = make_batch()

    def run():
        model = training._shard()
        torch.cuda.set_sync_debug_mode("error")
        try:
            for _ in range(2):
                compute_loss(model(batch)).backward()
        finally:
            torch.cuda.set_sync_debug_mode("default")

    return _check_twice(run)


def hsdp():
    mesh = training._make_grid()
    return _check_twice(lambda: _accumulate(_shard_halves(mesh=mesh)))


def fsdp1():
    return _check_twice(training.fsdp1)


def plain_calls():
    cases = calls.reductions, calls.dtypes, calls.coalesced, calls.functional_collectives
    return _check_twice(lambda: [case() for case in (*cases, calls.methods_of_works)])


def overflows():
    """The first steps overflow on one rank, then only in their sum, and then not at all."""

    def run():
        model = training._shard(mp_policy=fsdp.MixedPrecisionPolicy(torch.float16))
        for scale in math.inf if RANK == 1 else 1.0, math.nan, 2.0**22, 2.0**20, 1.0:
            model.zero_grad()
            (compute_loss(model(make_batch())) * scale).backward()
        large = torch.full((8,), 3e4, dtype=torch.float16, device=DEVICE)
        dist.all_reduce(large)
        return str(large[0].item())

    return _check(run)


def wrong_scale():
    """One rank divides its shard of DDP's buckets, which its neighbor then gathers."""
    divide = two_level_sums.divide
    factor = 1.001 if RANK == SIZE - 1 else 1
    with mock.patch.object(two_level_sums, "divide", lambda part, by: divide(part, by * factor)):
        return _check(lambda: train(training._replicate(), steps=1))


def stale_cached_piece():
    """The mirror of a piece is used without the difference that has arrived for it."""
    decode = pieces.decode_pieces

    def skip_differences(batch, form):
        old = [(out, entry.data.copy()) for out, entry, is_difference, _ in batch if is_difference]
        decode(batch, form)
        for out, data in old:
            out[:] = data

    with mock.patch.object(pieces, "decode_pieces", skip_differences):
        return _check(lambda: train(training._shard(), steps=3))


def swapped_windows():
    """A reduce-scatter writes the sums of its first two windows in each other's place."""
    list_windows = WindowLayout.list_windows

    def swap(layout, full, scratch):
        first, second, *others = list_windows(layout, full, scratch)
        return [second, first, *others]

    def run():
        generator = torch.Generator().manual_seed(RANK)
        whole = torch.randn(SIZE << 18, generator=generator).to(DEVICE)
        dist.reduce_scatter_tensor(whole.new_empty(1 << 18), whole)

    with mock.patch.object(WindowLayout, "list_windows", swap):
        return _check(run)


def late_sum_in_the_wrong_gradient():
    """Two weights of one module exchange their sums. The collective's own output is right."""
    add_values = LateSum._add_values

    def swap(late, start, values):
        targets = late._targets
        if len(targets) == 4:
            first, bias, second, last = targets
            late._targets = [first._replace(memory=second.memory), bias]
            late._targets += [second._replace(memory=first.memory), last]
        add_values(late, start, values)
        late._targets = targets

    def run():
        return train(fsdp.fully_shard(training.make_model(layers=2)), steps=3)

    with (
        mock.patch.object(LateSum, "_add_values", swap),
        mock.patch.object(deferred_shards, "rehearse_sum", return_value=""),  # it would block
    ):
        return _check(run)


def _forget_waits(owner, name):
    """Return a context in which a method does not make the current stream wait for any event."""
    original = getattr(owner, name)

    def call(*args):
        with mock.patch.object(Lanes, "wait_event"):
            return original(*args)

    return mock.patch.object(owner, name, call)


def missing_wait_for_an_upload():
    upload = gpu_gathers._upload

    def upload_late(*args):
        torch.cuda._sleep(DELAY)
        upload(*args)

    def run():
        shard = torch.full((1 << 14,), RANK + 0.5, device=DEVICE)
        dist.all_gather_into_tensor(shard.new_zeros(SIZE << 14), shard)
        torch.cuda.synchronize()

    with (
        mock.patch.object(gpu_gathers, "_upload", upload_late),
        _forget_waits(gpu_gathers.GpuGather, "launch_windows"),
    ):
        return _check(run)


def missing_wait_for_a_sum():
    run_inbound = Lanes.run_inbound

    def run_late(lanes, copy, *args):
        return run_inbound(lanes, lambda: (torch.cuda._sleep(DELAY), copy()), *args)

    def run():
        dist.all_reduce(torch.full((64,), RANK + 0.5, device=DEVICE))
        torch.cuda.synchronize()

    with mock.patch.object(Lanes, "run_inbound", run_late), _forget_waits(work._Outputs, "finish"):
        return _check(run)
