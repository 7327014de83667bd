"""Chunks take turns in a bounded pool, and a series never waits for another one."""

import random
from types import SimpleNamespace

import pytest
import torch

from gradsum.worker.tensors.staging_ring import SegmentPool, StagingRing

LIMIT = 3 << 20
DONE = SimpleNamespace(done=lambda: True)


class HostLanes:
    """Lanes whose copies complete at once."""

    device = torch.device("cpu")

    def __init__(self):
        self.pinned = 0

    def allocate_pinned(self, nbytes):
        self.pinned += nbytes
        return torch.empty(nbytes, dtype=torch.uint8)

    def run_outbound(self, work, uses, after):
        work()
        return DONE

    run_staged = run_inbound = run_outbound

    def copy(self, target, source):
        target.copy_(source)


def stage(ring, value, elements):
    chunk = torch.full((elements,), float(value))
    sink, push = ring.stage_chunk(chunk, "float32", False, DONE)
    return SimpleNamespace(chunk=chunk, sink=sink, push=push, value=value)


def answer(staged):
    """Play a server that doubles the push."""
    pushed = torch.frombuffer(bytearray(staged.push.memory), dtype=torch.float32)
    assert set(pushed.tolist()) == {staged.value}
    staged.sink.write(0, memoryview((2 * pushed).numpy()).cast("B"), 1, 0)
    staged.sink.mark_complete()
    assert set(staged.chunk.tolist()) == {2 * staged.value}


@pytest.mark.parametrize("seed", range(5))
def test_sums_that_arrive_in_any_order_pass_through_a_third_of_the_limit(seed):
    rng, lanes, pool = random.Random(seed), HostLanes(), SegmentPool(LIMIT)
    ring, pending, blocked = StagingRing(pool, lanes), [], 0
    values = list(range(120))
    while values or pending:
        if values and (not pending or rng.random() < 0.7):
            pending.append(stage(ring, values.pop(), rng.randint(1, pool.segment_bytes // 4)))
            blocked += not pending[-1].push.ready.done()
        else:
            assert pending[0].push.ready.done(), "the oldest chunk waits for nothing"
            sent = [index for index, each in enumerate(pending) if each.push.ready.done()]
            answer(pending.pop(rng.choice(sent)))
    assert blocked > 10
    assert lanes.pinned == LIMIT // 3


def test_a_second_series_gets_a_segment_of_a_full_pool_and_idle_ones_later():
    lanes, pool = HostLanes(), SegmentPool(LIMIT)
    first, second, full = (
        StagingRing(pool, lanes),
        StagingRing(pool, lanes),
        pool.segment_bytes // 4,
    )
    filled = [stage(first, value, full) for value in range(9)]
    others = [stage(second, value, full) for value in range(2)]
    assert [each.push.ready.done() for each in (*filled[-2:], *others)] == [True, False] * 2
    for staged in (*others, *filled):
        answer(staged)
    assert all(stage(second, value, full).push.ready.done() for value in range(9))
    assert lanes.pinned == 9 * pool.segment_bytes


@pytest.mark.parametrize(("limit", "segment"), [(1 << 20, 32 << 10), (1 << 30, 16 << 20)])
def test_the_size_of_a_segment(limit, segment):
    assert SegmentPool(limit).segment_bytes == segment
