"""All-gathers and reduce-scatters on the exchange, with ranks as threads, against one process."""

import itertools
import threading
import time

import pytest
import torch
import torch.distributed as dist

from gradsum.errors import MismatchError, PeerLost, StallTimeout
from gradsum.proto import kernels
from gradsum.system import machine_limits
from gradsum.system.machine_limits import Memory
from gradsum.worker.data_parallel.backend.open_calls import OpenCalls
from gradsum.worker.data_parallel.backend.sharded_calls import ShardedCalls
from gradsum.worker.data_parallel.sharded import channel, memory_watch, pieces
from gradsum.worker.data_parallel.sharded.job import ShardedJob, gather_terms
from gradsum.worker.data_parallel.sharded.sums import add_parts
from gradsum.worker.exchange.frames import as_bytes
from tests.support.polling import until
from tests.worker.naive import LIMIT, NaiveCluster

COUNT = 40_003  # several pieces and windows, and a tail
LAYOUTS = ["ab", "abc", "aabb", "abab", "aaabbb"]
TOTAL = 64 << 30
RESERVE = memory_watch.find_reserve(TOTAL)
LAYERS = 8
SUM, AVG = dist.ReduceOp.SUM, dist.ReduceOp.AVG


class Rank:
    def __init__(self, client, job, ranks):
        self.client, self.job, self.notes = client, job, client.session.notes
        self.rank, self.size, self.timeout = ranks.index(client.session.rank), len(ranks), LIMIT
        self.calls = ShardedCalls(
            client, job, OpenCalls(ranks, self.rank), self.rank, has_nccl=False, excluded_devices=()
        )

    def start(self, method, *args):
        call = self.calls.choose_call(method, args, {})
        return self.calls.start_call(call, self.timeout, is_batched=False)

    def gather(self, shard, out=None):
        out = shard.new_empty(self.size, *shard.shape) if out is None else out
        self.start("all_gather_single", out, shard).wait()
        return out

    def scatter(self, full, op=SUM, out=None):
        out = torch.empty_like(full[0]) if out is None else out
        options = dist.ReduceScatterOptions()
        options.reduceOp, options.asyncOp = op, False
        self.start("reduce_scatter_single", out, full, options).wait()
        return out


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(channel, "PIECE_BYTES", 16 << 10)
    monkeypatch.setattr(channel, "AHEAD_BYTES", 0)


def run(layout, work, **settings):
    """Run ``work`` on ranks whose machines are the letters of ``layout``."""

    def start(client):
        job = ShardedJob(client, gather_terms(client, layout[client.session.rank].encode()))
        try:
            return work(Rank(client, job, client.session.ranks))
        finally:
            for calls in client.features.select(ShardedCalls):
                calls.abort()

    settings = {"collectives": "all", "staging_bytes": 1 << 20} | settings
    return NaiveCluster(len(layout), **settings).run(start)


def draw(seed, *shape):
    return torch.randn(*shape, COUNT, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_gather_keeps_every_bit_of_any_dtype(layout):
    dtypes = "bfloat16 float16 float32 float64 uint8 int64 complex64 float8_e4m3fn".split()
    noise = torch.randint(256, (len(layout), 8 * 5003), dtype=torch.uint8)  # with NaNs

    def work(rank):
        data = noise.clone()
        for name, step in itertools.product(dtypes, range(2)):
            data[:, step::97] += 1
            shard = data[rank.rank].view(getattr(torch, name))
            assert torch.equal(rank.gather(shard).view(torch.uint8), data), name

    run(layout, work)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_scatter_equals_the_sum_of_one_process(layout):
    size = len(layout)
    values = draw(0, size, size).mul(4).round()  # so that no dtype rounds their sums
    factors = torch.arange(1.0, size + 1) * 0.3

    def work(rank):
        mine, parts = values[rank.rank], values[:, rank.rank]
        for dtype in torch.bfloat16, torch.float16, torch.float32, torch.float64, torch.int32:
            total = parts.double().sum(0)
            assert torch.equal(rank.scatter(mine.to(dtype)), total.to(dtype))
            assert torch.equal(rank.scatter(mine.to(dtype), AVG), (total / size).to(dtype))
        assert torch.equal(rank.scatter(mine * (1 + 2j)), parts.sum(0) * (1 + 2j))
        for own, every in (0.3, 0.3), (0.0, 0.0), (factors[rank.rank, None], factors[:, None]):
            result = rank.scatter(mine, dist._make_nccl_premul_sum(own))
            torch.testing.assert_close(result, (parts * every).sum(0))

    run(layout, work)


@pytest.mark.parametrize("layout", ["abc", "aabb"])
def test_a_mean_does_not_overflow_and_an_infinity_arrives(layout):
    def work(rank):
        for dtype in torch.float16, torch.bfloat16, torch.float32, torch.float64:
            large = 0.75 * torch.finfo(dtype).max
            full = torch.tensor([[large, 1 / 4, 1, 1]] * rank.size, dtype=dtype)
            expected = full[0] * torch.tensor([1, 1, torch.inf, torch.nan], dtype=dtype)
            if rank.rank == 1:
                full[:] = expected
            torch.testing.assert_close(rank.scatter(full, AVG), expected, equal_nan=True)
            assert rank.scatter(full)[0] == torch.inf

    run(layout, work)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
@pytest.mark.parametrize("has_kernels", [True, False])
def test_machines_are_added_in_their_order_and_rounded_once(dtype, has_kernels, monkeypatch):
    if not has_kernels:
        monkeypatch.setattr(kernels, "native", None)
    for machines, is_mean in itertools.product((2, 3, 7), (False, True)):
        parts, divisor = draw(machines, machines).to(dtype), machines if is_mean else 1
        buffers = [as_bytes(part).numpy() for part in parts]
        result = torch.from_numpy(add_parts(buffers, dtype, [1.0] * machines, divisor))
        assert torch.equal(result.view(dtype), (sum(parts.float()) / divisor).to(dtype))


@pytest.mark.parametrize("layout", ["ab", "aabb"])
def test_tensors_may_overlap_or_be_strided_on_some_ranks(layout):
    values = draw(0, len(layout), len(layout)).mul(4).round()

    def work(rank):
        me, total = rank.rank, values[:, rank.rank].sum(0)
        for start in me * COUNT, 0, 7:
            full = values[me].clone()
            shard = full.view(-1)[start : start + COUNT]
            assert torch.equal(rank.scatter(full, out=shard), total)
            assert torch.equal(rank.gather(shard, full), values.sum(0))
        full = values[me].T.contiguous().T if me else values[me].clone()
        shard = torch.empty(COUNT, 2)[:, 0]
        assert torch.equal(rank.scatter(full, out=shard), total) and torch.equal(full, values[me])
        assert torch.equal(rank.gather(shard, full), values.sum(0))
        with torch.inference_mode():
            assert torch.equal(rank.gather(total + 1), values.sum(0) + 1)
        full.untyped_storage().resize_(0)  # as FSDP does

    run(layout, work)


@pytest.mark.parametrize(
    ("settings", "cached", "sent"),
    [({}, 1, 0), ({"gather_cache_bytes": 4 * COUNT}, 0.5, 0.35), ({"condense": False}, 0, 1)],
)
def test_one_large_gather_gains_as_much_as_the_cache_holds(settings, cached, sent, caplog):
    weights = draw(0, 4).bfloat16()

    def work(rank):
        for _ in range(8):
            before = rank.notes["shards_sent"]
            assert torch.equal(rank.gather(weights[rank.rank]), weights)
        assert rank.notes["shards_plain"] == 8 * 2 * COUNT
        return rank.notes["gather_cache"], rank.notes["shards_sent"] - before

    for held, last in run("aabb", work, **settings):
        assert 0.8 * cached <= held / (4 * COUNT) <= cached
        assert sent <= last / (2 * COUNT) <= min(1.3 * sent, 1)
    message = "limited to 156.3 KiB on each machine, and the gathered weights take 312.5 KiB"
    assert caplog.text.count("gather cache") == caplog.text.count(message) == (cached == 0.5)


def test_the_budget_holds_for_a_rank_in_groups_with_different_counterparts(monkeypatch):
    monkeypatch.setattr(channel, "BATCH_PIECES", 1)  # two batches are in flight
    budget = 1 << 20

    def work(world):
        for other in (1, 2, 3) if world.rank == 0 else (world.rank,):
            pair = Rank(world.client, world.job, (0, other))
            for seed in [*range(4)] * 2:
                assert torch.equal(pair.gather(draw(seed, 2)[pair.rank]), draw(seed, 2))
        return world.notes["gather_cache"]

    in_flight = 2 * 2 * channel.PIECE_BYTES  # before two further owners learn that it is full
    assert max(run("abcd", work, gather_cache_bytes=budget)) <= budget + 2 * in_flight


class Memories:
    """Has plenty of memory, except for ``available`` bytes on the machine of the ``poor`` rank."""

    def __init__(self):
        self.available, self.poor, self._caller = TOTAL, None, threading.local()
        self.barrier = threading.Barrier(3, timeout=LIMIT)

    def read_memory(self, **_):
        return Memory(TOTAL, self.available if self._caller.watch is self.poor else TOTAL)

    def set_available(self, rank, available):
        self.barrier.wait()
        if rank.rank == 1:
            self.poor, self.available = rank.job._watch, available
        self.barrier.wait()


@pytest.fixture
def memories(monkeypatch):
    memories, measure = Memories(), memory_watch.MemoryWatch.measure

    def measure_own(watch):
        memories._caller.watch = watch
        return measure(watch)

    monkeypatch.setattr(memory_watch.MemoryWatch, "measure", measure_own)
    monkeypatch.setattr(memory_watch, "_MAX_AGE", 0.0)
    monkeypatch.setattr(machine_limits, "memory", memories.read_memory)
    return memories


def gather_model(rank, steps):
    """Return the share of the model that the rank's cache then holds."""
    layers = draw(0, LAYERS, rank.size)
    for _ in range(steps):
        for layer in layers:
            assert torch.equal(rank.gather(layer[rank.rank]), layer)
    return rank.notes["gather_cache"] / (LAYERS * rank.size * COUNT * 4)


def test_all_entries_leave_between_gathers_and_return_later(memories):
    def work(rank):
        assert gather_model(rank, 3) == 1
        memories.set_available(rank, RESERVE // 2)
        until(lambda: not rank.notes["gather_cache"], LIMIT, "entries and mirrors are freed")
        memories.set_available(rank, RESERVE + 1)
        assert gather_model(rank, 3) <= 1 / LAYERS  # one gather begins before the owners know of it
        memories.set_available(rank, TOTAL)
        assert gather_model(rank, 3) == 1

    run("abc", work)


def test_gathers_stay_exact_while_the_cache_shrinks_and_grows(memories, monkeypatch):
    monkeypatch.setattr(memory_watch, "INTERVAL", 0.001)

    def work(rank):
        for _ in range(3):
            memories.set_available(rank, TOTAL)
            gather_model(rank, 2)
            memories.set_available(rank, 0)
            gather_model(rank, 1)

    run("abc", work)


@pytest.mark.parametrize(("settings", "share"), [({}, 0), ({"gather_cache_bytes": 1 << 30}, 1)])
def test_only_a_given_size_takes_memory_that_is_short(memories, settings, share):
    def work(rank):
        memories.set_available(rank, RESERVE)
        return gather_model(rank, 3)

    assert run("abc", work, **settings) == [share] * 3


@pytest.mark.parametrize(("total", "reserve"), [(2, 0.5), (12, 2), (512, 64)])
def test_the_reserve_follows_the_machine(total, reserve):
    assert memory_watch.find_reserve(total << 30) == reserve * (1 << 30)


def test_groups_may_start_their_calls_in_different_orders():
    def work(first):
        groups = [first, Rank(first.client, first.job, (3, 2, 1, 0))]
        outputs = torch.empty(2, 4, COUNT)
        works = [
            groups[i].start("all_gather_single", outputs[i], draw(i, 4)[groups[i].rank])
            for i in ((0, 1) if first.rank in (0, 3) else (1, 0))
        ]
        torch.futures.wait_all([each.get_future() for each in works])
        assert torch.equal(outputs, torch.stack([draw(0, 4), draw(1, 4)]))

    run("aabb", work)


def test_a_callback_may_wait_for_another_call():
    has_callback = threading.Event()

    def work(rank):
        def gather(done):
            work = rank.start("all_gather_single", torch.empty(2, COUNT), done.value()[0])
            return work.get_future().wait()[0]

        assert rank.rank == 0 or has_callback.wait(LIMIT)
        work = rank.start("reduce_scatter_single", torch.empty(COUNT), draw(rank.rank, 2))
        future = work.get_future().then(gather)
        has_callback.set()
        assert torch.equal(future.wait(), draw(0, 2) + draw(1, 2))

    run("ab", work)


def test_a_callback_may_wait_for_a_queued_call_whose_input_is_reused():
    has_callback = threading.Event()

    def work(rank):
        assert rank.rank == 0 or has_callback.wait(LIMIT)
        full = draw(rank.rank, 2)
        first, second = (
            rank.start("reduce_scatter_single", torch.empty(COUNT), full).get_future()
            for _ in range(2)
        )
        future = first.then(lambda _: second.wait()[0])
        full.zero_()
        has_callback.set()
        assert torch.equal(future.wait(), (draw(0, 2) + draw(1, 2))[rank.rank])

    run("ab", work)


def test_a_rank_that_exits_completes_its_calls_for_a_late_one():
    def work(rank):
        out = torch.empty(2, COUNT)
        time.sleep(0.5 * rank.rank)
        rank.start("all_gather_single", out, draw(0, 2)[rank.rank])
        rank.client.close()
        assert torch.equal(out, draw(0, 2))

    run("ab", work, shutdown_timeout=0.1)


OTHER_CALLS = {
    "40002 x float32": lambda rank: rank.scatter(draw(0, 4)[:, 1:]),
    "40003 x int32": lambda rank: rank.scatter(draw(0, 4).int()),
    "with AVG": lambda rank: rank.scatter(draw(0, 4), AVG),
    "all_gather of": lambda rank: rank.gather(draw(0)),
}


@pytest.mark.parametrize(
    ("text", "ranks"), list(zip(OTHER_CALLS, [(1, 3), (2, 3), (3,), (1, 2)], strict=True))
)
def test_ranks_whose_calls_differ_are_named(text, ranks):
    returned = []

    def work(rank):
        call = OTHER_CALLS[text] if rank.rank in ranks else lambda it: it.scatter(draw(0, 4))
        returned.append(call(rank))

    with pytest.raises(MismatchError, match=r"rank \d calls .*\(call 1 .* but rank \d") as error:
        run("aabb", work)
    assert text in str(error.value) and not returned


def test_only_ranks_that_exchange_data_connect_even_at_the_exit():
    def work(rank):
        assert torch.equal(rank.gather(draw(0, 6)[rank.rank]), draw(0, 6))
        if rank.rank in (0, 3):
            pair = Rank(rank.client, rank.job, (0, 3))
            assert torch.equal(pair.gather(draw(1, 2)[pair.rank]), draw(1, 2))
        return rank.job.peers

    dialed = [peers._list_dialed() for peers in run("aabbcc", work, keys="unread")]
    assert dialed == [[1, 2, 3, 4], [0, 3, 5], [0, 3, 4], [0, 1, 2, 5], [0, 2, 5], [1, 3, 4]]


def test_a_rank_that_has_exited_is_named_with_the_call():
    with pytest.raises(PeerLost, match="rank 1 has exited .* all_gather of 40003 x float32"):
        run("ab", lambda rank: rank.rank or rank.gather(draw(0)))


def test_a_late_rank_is_named_and_no_later_call_returns():
    has_failed, errors = threading.Event(), []

    def work(rank):
        rank.timeout = 0.2
        for _ in range(0 if rank.rank else 2):
            with pytest.raises(RuntimeError, match="waiting for rank 1") as error:
                rank.start("allgather", list(draw(0, 2)), draw(0)).get_future().wait()
            errors.append(error)
        has_failed.wait(LIMIT) if rank.rank else has_failed.set()

    with pytest.raises(StallTimeout, match="all_gather .* after 0.2 s waiting for rank 1"):
        run("ab", work)
    assert len(errors) == 2


def test_an_invalid_piece_names_its_sender(monkeypatch):
    monkeypatch.setattr(pieces, "encode_pieces", lambda batch, _: [(True, b"")] * len(batch))
    with pytest.raises(PeerLost, match=r"rank \d sent an invalid piece in all_gather"):
        run("ab", lambda rank: rank.gather(draw(0)))
