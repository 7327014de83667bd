"""The gather cache gives way if one machine is short of memory. Ranks are threads."""

import threading

import pytest
import torch

from gradsum.system import machine_limits
from gradsum.system.machine_limits import Memory
from gradsum.worker.data_parallel.sharded import memory_watch
from tests.support.polling import until
from tests.worker.data_parallel.test_sharded_levels import COUNT, draw, run
from tests.worker.naive import LIMIT

TOTAL = 64 << 30
RESERVE = memory_watch.find_reserve(TOTAL)
LAYERS = 8


class Machines:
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
def machines(monkeypatch):
    machines, measure = Machines(), memory_watch.MemoryWatch.measure

    def measure_own(watch):
        machines._caller.watch = watch
        return measure(watch)

    monkeypatch.setattr(memory_watch.MemoryWatch, "measure", measure_own)
    monkeypatch.setattr(memory_watch, "_MAX_AGE", 0.0)
    monkeypatch.setattr(machine_limits, "memory", machines.read_memory)
    return machines


def train(rank, steps):
    """Return the share of the model that the rank's cache then holds."""
    layers = draw(0, LAYERS, rank.size)
    for _ in range(steps):
        for layer in layers:
            assert torch.equal(rank.gather(layer[rank.rank]), layer)
    return rank.notes["gather_cache"] / (LAYERS * rank.size * COUNT * 4)


def test_all_entries_leave_between_gathers_and_return_later(machines):
    def work(rank):
        assert train(rank, 3) == 1
        machines.set_available(rank, RESERVE // 2)
        until(lambda: not rank.notes["gather_cache"], LIMIT, "entries and mirrors are freed")
        machines.set_available(rank, RESERVE + 1)
        assert train(rank, 3) <= 1 / LAYERS  # one gather begins before the owners know of it
        machines.set_available(rank, TOTAL)
        assert train(rank, 3) == 1

    run("abc", work)


def test_gathers_stay_exact_while_the_cache_shrinks_and_grows(machines, monkeypatch):
    monkeypatch.setattr(memory_watch, "INTERVAL", 0.001)

    def work(rank):
        for _ in range(5):
            machines.set_available(rank, TOTAL)
            train(rank, 2)
            machines.set_available(rank, 0)
            train(rank, 1)

    run("abc", work)


@pytest.mark.parametrize(("settings", "share"), [({}, 0), ({"gather_cache_bytes": 1 << 30}, 1)])
def test_only_a_given_size_takes_memory_that_is_short(machines, settings, share):
    def work(rank):
        machines.set_available(rank, RESERVE)
        return train(rank, 3)

    assert run("abc", work, **settings) == [share] * 3


@pytest.mark.parametrize(("total", "reserve"), [(2, 0.5), (12, 2), (512, 64)])
def test_the_reserve_follows_the_machine(total, reserve):
    assert memory_watch.find_reserve(total << 30) == reserve * (1 << 30)
