"""Calls with ever new lengths take a bounded number of names. Overlong requests fail alone."""

from __future__ import annotations

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.horovod as hvd
from gradsum.errors import MismatchError, UsageError
from gradsum.proto.control import Fingerprints
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls import lengths
from gradsum.worker.calls.client import MAX_NAMESAKES
from gradsum.worker.freezing.ranks import Ranks
from gradsum.worker.session import message_sizes
from gradsum.worker.session.global_session import default
from tests.e2e.scenarios.backend import group
from tests.e2e.stage import equal, scenario


def count_names(stage):
    stage.meet()
    count = len(stage.session.read_plan()[1])
    stage.meet()
    return count


def ramp(factor, *shape, dtype=torch.float32):
    return (torch.arange(torch.Size(shape).numel()) % 61 * factor).to(dtype).view(shape)


@scenario(services=("plain",))
@scenario(services=("keys", "relay"), long=True)
def a_group_sums_any_number_of_lengths_on_the_servers(stage):
    with mock.patch.object(lengths, "MAX_NAMES", 8), group(stage):
        counts = []
        for highs in range(1, 7), range(6, 0, -1):
            for high in highs:  # each pass has 24 new lengths, of the same digits
                lows = range(1, 5) if not counts else range(5, 9)
                sums = [ramp(stage.rank + 1, 256 * high + low) for low in lows]
                for work in [dist.all_reduce(each, async_op=True) for each in sums]:
                    work.wait()
                for each in sums:
                    equal(each, ramp(3, len(each)))
            counts.append(count_names(stage))
        assert counts[1] - counts[0] <= 4 * 4 + 4  # the new last digits
        dist.all_reduce(strided := ramp(2 * stage.rank + 1, 301, 233).T, dist.ReduceOp.AVG)
        equal(strided, ramp(2, 301, 233).T)

        ddp = DistributedDataParallel(torch.nn.Linear(9001, 1, bias=False))
        before = default.get().count_bytes(0)
        for _ in range(3):
            ddp.zero_grad()
            ddp(ramp(2 * stage.rank + 1, 1, 9001)).sum().backward()
            equal(ddp.module.weight.grad, ramp(2, 1, 9001))
        assert default.get().count_bytes(0) - before >= 3 * 4 * 9001


@scenario(fails_job=True)
def lengths_with_common_parts_are_still_compared(stage):
    with mock.patch.object(lengths, "MAX_NAMES", 0), group(stage):
        with pytest.raises(Exception, match="ranks disagree on an all_reduce"):
            dist.all_reduce(torch.ones(512 + stage.rank))  # rank 0 has all that it waits for
        stage.meet()


@scenario(ranks=(2, 3))
def horovods_calls_take_any_number_of_lengths(stage):
    rank, size = stage.rank, stage.size
    total, counts = sum(range(1, size + 1)), []
    # Ranks differ in the names that they have left, as after one has joined an elastic job.
    with mock.patch.object(lengths, "MAX_NAMES", 8 * (rank + 1)):
        for first in 200, 208:
            for n in range(first, first + 8):
                own = ramp(rank + 1, n)
                for name in None, "named":
                    equal(hvd.allreduce(own, name=name, op=hvd.Sum), ramp(total, n))
                equal(hvd.allreduce(own, op=hvd.Max), ramp(size, n))
                equal(hvd.allreduce(own.long()), ramp(total, n).long() // size)
                mixed = [own.clone(), ramp(rank + 1, 2, n, dtype=torch.int32).T, own[:1] + 1]
                hvd.grouped_allreduce_(mixed, op=hvd.Sum)
                equal(mixed[0], ramp(total, n))
                equal(mixed[1], ramp(total, 2, n, dtype=torch.int32).T)
                equal(mixed[2].item(), size)
                half = hvd.allreduce(own, op=hvd.Sum, compression=hvd.Compression.fp16)
                equal(half, ramp(total, n))
                equal(hvd.broadcast(own, 1), ramp(2, n))
                equal(len(hvd.allgather(own)), size * n)
                equal(len(hvd.alltoall(own.repeat(size))), size * n)
            counts.append(count_names(stage))
        assert counts[1] - counts[0] <= 4  # one rotation of names may be incomplete
        sums = {n: ramp(rank + 1, n) for n in sorted((300, 301, 302), reverse=rank == 1)}
        for handle in [hvd.allreduce_async_(each, op=hvd.Sum) for each in sums.values()]:
            hvd.synchronize(handle)
        for n, each in sums.items():
            equal(each, ramp(total, n))
        with pytest.raises(MismatchError):
            hvd.allreduce(torch.ones(400 + rank))


@scenario()
def a_broadcast_takes_any_number_of_shapes(stage):
    for n in range(200, 200 + 2 * MAX_NAMESAKES):
        given = {"x": ramp(stage.rank + 1, 2, n, dtype=torch.bfloat16).T}
        gradsum.broadcast_parameters(given, 1)
        equal(given["x"], ramp(2, 2, n, dtype=torch.bfloat16).T)
    assert count_names(stage) == MAX_NAMESAKES + 1
    for shape in (), (0, 3):
        gradsum.broadcast_parameters({"x": (flag := torch.full(shape, stage.rank == 1))}, 1)
        assert flag.all()


@scenario(services=("keys",))
def with_keys_the_freezer_avoids_a_plain_group(stage):
    with group(stage, "gloo"):
        ranks = Ranks(default.get(), mock.Mock(process_group=dist.group.WORLD))
        with mock.patch.object(dist, "all_reduce", side_effect=AssertionError):
            ranks.ddp.parameters_to_ignore = ()
            ranks.equalize([("mean", buffer := ramp(stage.rank + 1, 9))])
        equal(buffer, ramp(1, 9))


@scenario()
def a_request_that_is_too_large_fails_alone(stage):
    name, session = "y" * 2**20, stage.session
    for call in (
        lambda: gradsum.broadcast_object(3, name=name),
        lambda: gradsum.broadcast_parameters({"x": torch.ones(1)}, 0, name),
        lambda: gradsum.broadcast_parameters({name: torch.ones(1)}, 0),
        lambda: gradsum.push_pull(torch.ones([1] * 17), name="deep"),
        lambda: session.register([TensorSpec("x", "int8", "int8", (1,), Policy())], name),
        lambda: session.report_window(name, {}, []),
    ):
        with pytest.raises(UsageError) as raised:
            call()
        assert len(str(raised.value)) < 5000
    if stage.rank:
        with pytest.raises(UsageError):
            session.gather("uneven", name)
    equal(session.gather("uneven", stage.rank), {0: 0, 1: 1})
    equal(session.gather(name, stage.rank), {0: 0, 1: 1})

    prints = tuple((f"{n:01000}", "", n, 0) for n in range(2000))
    session.report_fingerprints(Fingerprints(name, name, 1, True, prints))
    specs = [TensorSpec(f"{n:0200}", "int8", "int8", (1,), Policy()) for n in range(40)]
    with mock.patch.multiple(message_sizes, _MAX_BYTES=4000, _BATCH_BYTES=2000):
        assert len(set(session.register(specs, "long names"))) == 40
    gradsum.barrier()
    equal(gradsum.push_pull(torch.tensor(stage.rank), False, "after").item(), 1)
