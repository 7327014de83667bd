"""The general path of a group with keys, with ranks as threads, against one process."""

import functools
import threading
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from gradsum.errors import MismatchError, StallTimeout, UsageError
from gradsum.worker.data_parallel.backend.sealed.calls import SealedCalls
from gradsum.worker.data_parallel.backend.sealed.requests import READERS, Member
from gradsum.worker.data_parallel.sharded.job import ShardedJob, gather_terms
from gradsum.worker.exchange import transfers
from tests.worker.naive import LIMIT, NaiveCluster

LAYOUTS = ["ab", "abc", "aabb", "abab", "abbbc"]
SIZES = [0, 1, 7, 150_001]  # the last takes several windows, and has a tail
Op = dist.ReduceOp


class Rank:
    def __init__(self, client, job):
        self.rank, self.size, self.timeout = client.session.rank, client.session.size, LIMIT
        self.calls = SealedCalls(client, job, client.session.ranks, has_nccl=False)
        self.sent = dict.fromkeys(range(self.size), 0)
        send = job.peers.send

        def count(rank, channel, value, frames=()):
            send(rank, channel, value, frames)
            self.sent[rank] += sum(getattr(each, "size", None) or len(each) for each in frames)

        job.peers.send = count

    def start(self, method, *values):
        if method not in READERS:
            return self.calls.start_transfer(method, values, self.timeout)
        request = READERS[method](values, Member(self.rank, self.size))
        return self.calls.submit_call(request, self.timeout)

    def call(self, method, *values):
        self.start(method, *values).wait()


def run(layout, work, **settings):
    """Run ``work`` on ranks whose machines are the letters of ``layout``."""

    def start(client):
        place = layout[client.session.rank].encode()
        rank = Rank(client, ShardedJob(client, gather_terms(client, place)))
        try:
            return work(rank)
        finally:
            rank.calls.abort()

    return NaiveCluster(len(layout), **{"staging_bytes": 1 << 20} | settings).run(start)


def draw(*shape, dtype=torch.float32):
    """Return small integers, whose sums and products are exact in any order."""
    return torch.randint(1, 4, shape, generator=torch.Generator().manual_seed(0)).to(dtype)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_calls_without_a_reduction_keep_every_bit(layout):
    size = len(layout)
    noise = torch.randint(256, (size, size, 4 * SIZES[-1]), dtype=torch.uint8)  # with NaNs

    def work(it):
        for count in SIZES:
            bits = noise.view(torch.int32)[:, :, :count]
            data = bits.view(torch.float32)
            for root in 0, size - 1:
                it.call("broadcast", out := data[it.rank].clone(), root)
                assert torch.equal(out.view(torch.int32), bits[root])
                full = torch.zeros(size, count)
                it.call("gather", list(full) if it.rank == root else [], data[it.rank, 0], root)
                assert it.rank != root or torch.equal(full.view(torch.int32), bits[:, 0])
                it.call("scatter", out := torch.zeros(count), list(data[it.rank]), root)
                assert torch.equal(out.view(torch.int32), bits[root, it.rank])
            it.call("_allgather_base", out := torch.zeros(size, count), data[it.rank, 1])
            assert torch.equal(out.view(torch.int32), bits[:, 1])
            it.call("alltoall", list(out := torch.zeros(count, size).T), list(data[it.rank]))
            assert torch.equal(out.view(torch.int32), bits[:, it.rank])
            it.call("alltoall_base", out := data[it.rank].contiguous().clone(), out, [], [])
            assert torch.equal(out.view(torch.int32), bits[:, it.rank])

    run(layout, work)


REDUCTIONS = [
    (Op.SUM, torch.bfloat16, torch.add),
    (Op.SUM, torch.complex64, torch.add),
    (Op.SUM, torch.bool, torch.logical_or),
    (Op.PRODUCT, torch.float64, torch.mul),
    (Op.MAX, torch.float16, torch.maximum),
    (Op.MIN, torch.int64, torch.minimum),
    (Op.BXOR, torch.uint8, torch.bitwise_xor),
]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_reductions_equal_those_of_one_process(layout):
    size = len(layout)
    cases = [
        (op, data := draw(size, size, count, dtype=dtype), functools.reduce(reduce, data))
        for op, dtype, reduce in REDUCTIONS
        for count in (0, 7, 20_001)
    ]
    integers = draw(size, size, 9, dtype=torch.int32) - 3
    cases.append((Op.AVG, integers, integers.sum(0).div(size, rounding_mode="trunc").int()))
    cases.append((Op.AVG, integers.half() * 30_000, (integers.sum(0) * 30_000 / size).half()))

    def work(it):
        for op, data, expected in cases:
            it.call("allreduce", out := data[it.rank].clone(), op)
            assert torch.equal(out, expected), op
            it.call("reduce", out := data[it.rank].clone(), 1, op)
            assert torch.equal(out, expected if it.rank == 1 else data[it.rank]), op
            own = data[it.rank].clone()
            it.call("reduce_scatter", own[it.rank], list(own), op)
            assert torch.equal(own[it.rank], expected[it.rank]), op

    run(layout, work)


@pytest.mark.parametrize("layout", ["ab", "aab"])
def test_uneven_and_sparse_calls(layout):
    size = len(layout)
    parts = [draw(size, 40_000 * rank + rank) for rank in range(size)]
    dense = draw(size, 50, 3) * (torch.arange(50) % 5 < torch.arange(size)[:, None])[..., None]

    def work(it):
        outs = [torch.zeros(part.shape[1]) for part in parts]
        it.call("allgather", outs, parts[it.rank][0])
        assert all(torch.equal(out, part[0]) for out, part in zip(outs, parts, strict=True))
        it.call("reduce_scatter", outs[it.rank], [part[it.rank] for part in parts], Op.SUM)
        assert torch.equal(outs[it.rank], parts[it.rank].sum(0))
        sends = [part.shape[1] for part in parts]
        source, out = torch.cat([part[it.rank] for part in parts]), parts[it.rank] * 0
        it.call("alltoall_base", out.view(-1), source, [sends[it.rank]] * size, sends)
        assert torch.equal(out, parts[it.rank])
        it.call("allreduce", sparse := dense[it.rank].to_sparse(1))
        assert sparse.is_coalesced() and torch.equal(sparse.to_dense(), dense.sum(0))
        assert not sparse.values().is_inference()

    run(layout, work)


def test_a_large_broadcast_crosses_each_link_once_and_is_condensed():
    layout = "aabbccdd"
    weights = (torch.randn(400_000) * 0.02).bfloat16().float()

    def work(it):
        it.call("broadcast", out := weights * (it.rank == 3), 3)
        assert torch.equal(out, weights)
        return sum(n for rank, n in it.sent.items() if layout[rank] != layout[it.rank])

    sent = run(layout, work)
    by_machine = sorted(sent[n] + sent[n + 1] for n in range(0, 8, 2))
    assert by_machine[0] == 0
    assert all(0 < each < 0.5 * weights.nbytes for each in by_machine[1:])


def test_receives_match_by_tag_and_order_and_continue_in_the_background():
    large, has_sent = draw(500_000), threading.Event()

    def work(it):
        if it.rank == 0:
            outs = [torch.zeros(3) for _ in range(3)]
            first = it.start("recv_anysource", [outs[0]], 7)
            second = it.start("recv", [outs[1]], 2, 7)
            big = it.start("recv", [out := torch.zeros(1000, 500).T], 1, 0)
            assert has_sent.wait(LIMIT)  # which needs this rank's thread
            it.call("recv", [outs[2]], 2, 5)
            assert second.wait() and first.wait() and big.wait()
            assert first.source_rank() == 2 and torch.equal(out, large.view(500, 1000))
            assert [each.tolist() for each in outs] == [[1] * 3, [2] * 3, [3, 3, 0]]
        elif it.rank == 1:
            it.call("send", [large], 0, 0)
            has_sent.set()
        else:
            it.call("send", [torch.full((2,), 3.0)], 0, 5)
            for value in 1.0, 2.0:
                it.call("send", [torch.full((3,), value)], 0, 7)
        it.call("allreduce", torch.zeros(1))

    run("aab", work)


@pytest.mark.parametrize("count", [1, 2000])
def test_a_sender_stays_within_a_window_of_its_receiver(count):
    data, is_stuck = torch.randn(count, 1_000_000 // count), threading.Event()

    def work(it):
        if it.rank == 0:
            works = [it.start("send", [row], 1, 0) for row in data]
            with pytest.raises(StallTimeout, match=r"send to rank 1.*waiting for rank 1"):
                works[-1].wait(timedelta(seconds=0.2))
            assert it.sent[1] <= 1.25 * transfers.MIN_WINDOW
            is_stuck.set()
            works[-1].wait()
        else:
            assert is_stuck.wait(LIMIT)
            for row in (out := torch.zeros_like(data)):
                it.call("recv", [row], 0, 0)
            assert torch.equal(out, data)

    run("ab", work)


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda it: ("allreduce", torch.ones(2), [Op.MAX, Op.MIN][it.rank]), "with M.. *, but"),
        (lambda it: ("broadcast", torch.ones(1 + it.rank), 0), "sends 4 bytes.*expects 8"),
    ],
)
def test_calls_that_differ_fail_the_job(call, text):
    with pytest.raises(MismatchError, match=text):
        run("ab", lambda it: it.call(*call(it)))


@pytest.mark.parametrize(
    ("values", "text"),
    [
        (("broadcast", torch.ones(2), 2), "root rank 2"),
        (("broadcast", torch.ones(2).to_sparse(), 0), "--no-encrypt"),
        (("allreduce", torch.ones(2), Op.BAND), "no BAND of float32"),
        (("alltoall_base", torch.ones(3), torch.ones(3), [], []), "3 rows"),
        (("_allgather_base", torch.ones(3), torch.ones(2)), "do not match"),
        (("send", [torch.ones(2)], 5, 0), "rank 5"),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else "",
)
def test_an_invalid_call_fails_alone(values, text):
    def work(it):
        with pytest.raises(UsageError, match=text):
            it.call(*values)
        it.call("allreduce", out := torch.ones(1))
        assert out == 2

    run("ab", work)
