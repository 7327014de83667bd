"""Pinned memory of sizes that are no longer used returns to the system."""

import threading

import pytest
import torch

from gradsum.worker.tensors import host_buffers, host_cache
from gradsum.worker.tensors.host_buffers import Staging, release_unused, shared_staging
from tests.device import simulator

PERIOD, LARGE = 8, 1 << 16


@pytest.fixture
def emptied(lanes, monkeypatch):
    """The sizes of the buffers that were alive at each emptying of torch's cache."""
    calls = []

    def empty():
        assert threading.current_thread() is threading.main_thread()
        calls.append(list_sizes(lanes))

    monkeypatch.setattr(host_cache, "FIRST_PERIOD", PERIOD)
    monkeypatch.setattr(host_cache, "LEAST_BYTES", LARGE)
    monkeypatch.setattr(host_cache, "find_cache_emptier", lambda kind: empty)
    monkeypatch.setattr(host_buffers, "_cache", host_cache.HostCache())
    monkeypatch.setattr(host_buffers, "_shared", None)
    return calls


def list_sizes(lanes):
    return sorted(map(len, lanes.memory))


def use(pool, lanes, sizes, times=1):
    for _ in range(times):
        for pinned in [pool.acquire(lanes, nbytes) for nbytes in sizes]:
            pool.release(pinned)


def test_a_size_and_a_surplus_that_are_no_longer_used_are_freed_once(lanes, emptied):
    pool = shared_staging()
    use(pool, lanes, [LARGE, 100, 100, 100])
    use(pool, lanes, [100], 20 * PERIOD)
    assert emptied == [[128]]
    assert lanes.allocations == 4


def test_sizes_in_use_and_small_amounts_stay(lanes, emptied):
    pool = shared_staging()
    use(pool, lanes, [LARGE // 2])
    use(pool, lanes, [LARGE, 100, LARGE], 10 * PERIOD)
    assert (emptied, lanes.allocations) == ([], 4)


def test_a_size_that_is_rarely_used_is_soon_kept(lanes, emptied):
    pool = shared_staging()
    for _ in range(30):
        use(pool, lanes, [LARGE])
        use(pool, lanes, [100], 4 * PERIOD)
    assert 1 <= len(emptied) <= 3


def test_a_bucket_gives_up_the_buffer_of_its_first_step(lanes, emptied):
    pool = Staging()
    use(pool, lanes, [LARGE])
    use(pool, lanes, [100], host_buffers.MOST_OVERSIZED + 2 * PERIOD)
    assert emptied == [[128]]


def test_a_bucket_whose_size_alternates_keeps_its_buffer(lanes, emptied):
    pool = Staging()
    for _ in range(50):
        use(pool, lanes, [LARGE])
        use(pool, lanes, [100], 3)
    assert (emptied, lanes.allocations) == ([], 1)


def test_the_buffers_of_a_dropped_pool_are_freed_unless_another_has_taken_them(lanes, emptied):
    use(Staging(), lanes, [LARGE])
    use(pool := Staging(), lanes, [LARGE], 3 * PERIOD)
    assert emptied == []
    del pool
    for _ in range(PERIOD):
        release_unused(lanes)
    assert emptied == [[]]


def test_nothing_is_freed_by_a_thread_of_gradsum_or_during_a_capture(lanes, emptied, monkeypatch):
    use(Staging(), lanes, [LARGE])
    pool = Staging()
    thread = threading.Thread(target=use, args=(pool, lanes, [100], 3 * PERIOD), name="gradsum-io")
    thread.start()
    thread.join(30)
    with monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
        use(pool, lanes, [100], 3 * PERIOD)
    assert emptied == []
    use(pool, lanes, [100], PERIOD)
    assert emptied == [[128]]


def test_a_kernel_that_waits_for_this_rank_only_postpones_it(lanes, emptied, monkeypatch):
    ended = threading.Event()
    use(Staging(), lanes, [LARGE])
    pool = Staging()
    with monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "synchronize", lambda device: ended.wait(60))
        patch.setattr(host_cache, "IDLE_TIMEOUT", 0.01)
        use(pool, lanes, [100], 5 * PERIOD)
    assert emptied == []
    ended.set()
    host_buffers._cache._waiter.join(30)
    use(pool, lanes, [100], 2 * PERIOD)
    assert emptied == [[128]]


def test_torch_no_longer_pins_what_was_released(lanes, monkeypatch):
    monkeypatch.setattr(host_buffers, "_cache", host_cache.HostCache())
    pool = shared_staging()
    use(pool, lanes, [host_cache.LEAST_BYTES, 100])
    before = simulator.lib.sim_pinned()
    use(pool, lanes, [100], 2 * host_cache.FIRST_PERIOD)
    assert before - simulator.lib.sim_pinned() >= host_cache.LEAST_BYTES
