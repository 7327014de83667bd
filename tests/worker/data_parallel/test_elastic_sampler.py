"""ElasticSampler: each sample once an epoch, whoever comes and leaves."""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import BatchSampler, DataLoader, Dataset, DistributedSampler

import gradsum
from gradsum import config
from gradsum.config import load
from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.elastic.state import State
from gradsum.worker.horovod import elastic as horovod_elastic
from gradsum.worker.horovod import membership
from gradsum.worker.interfaces import JobRanks
from gradsum.worker.session.global_session import default
from gradsum.worker.session.local_session import LocalSession
from tests.worker.naive import NaiveCluster

AHEAD = 3  # batches that a loader has drawn before they are trained


class Numbers(Dataset[int]):
    """Each sample is its index."""

    def __init__(self, samples: int) -> None:
        self._samples = samples

    def __len__(self) -> int:
        return self._samples

    def __getitem__(self, index: int) -> int:
        return index


class Crowd:
    """Ranks that train one dataset; each reads ahead, as a loader does."""

    def __init__(self, samples: int, batch: int, ranks: int) -> None:
        self.samples, self.batch = samples, batch
        self.trained: Counter[int] = Counter()
        self.samplers = [ElasticSampler(range(samples), seed=3) for _ in range(ranks)]
        self.divide(ranks)

    def divide(self, ranks: int) -> None:
        """A fence: the last ranks leave, or others come with the state of the first one."""
        state = self.samplers[0].state_dict()
        del self.samplers[ranks:]
        while len(self.samplers) < ranks:
            self.samplers.append(ElasticSampler(range(self.samples)))
            self.samplers[-1].load_state_dict(state)
        for place, sampler in enumerate(self.samplers):
            sampler.divide(place, ranks)

    def train(self, steps: int, lost: int = 0) -> int:
        """So many steps, or to the end of the epoch; the last ``lost`` ranks give nothing. Returns
        the number of samples that were theirs."""
        readers = [iter(BatchSampler(s, self.batch, drop_last=False)) for s in self.samplers]
        drawn = [list(itertools.islice(reader, steps + AHEAD)) for reader in readers]
        assert len({tuple(map(len, batches)) for batches in drawn}) == 1, "unequal steps"
        missed = 0
        for turn in range(min(steps, len(drawn[0]))):
            for place, batches in enumerate(drawn):
                if place < len(drawn) - lost:
                    self.trained.update(batches[turn])
                else:
                    missed += len(batches[turn])
            for sampler in self.samplers:
                sampler.advance(self.batch)
        return missed

    def next(self, epoch: int) -> None:
        for sampler in self.samplers:
            sampler.set_epoch(epoch)


phases = st.lists(st.tuples(st.integers(1, 6), st.integers(0, 5)), max_size=12)


@given(st.integers(1, 60), st.integers(1, 7), st.lists(phases, min_size=1, max_size=4))
def test_each_sample_is_used_once_per_epoch_while_ranks_join_and_leave(
    samples: int, batch: int, epochs: list[list[tuple[int, int]]]
) -> None:
    """What an epoch trains beyond its own samples, fewer than there are ranks, the next leaves
    out."""
    crowd = Crowd(samples, batch, 3)
    for epoch, walk in enumerate(epochs):
        crowd.next(epoch)
        for ranks, steps in walk:
            crowd.divide(ranks)
            crowd.train(steps)
        crowd.train(samples)
        assert not any(sampler.count_remaining() for sampler in crowd.samplers)
        counts = [crowd.trained[index] for index in range(samples)]
        over = sum(counts) - samples * (epoch + 1)
        assert 0 <= over < 6
        assert min(counts) >= epoch + 1
        assert max(counts) <= epoch + 1 + -(-over // samples)


@given(st.integers(20, 60), st.integers(1, 4), st.integers(0, 3), st.integers(0, 3))
def test_a_lost_rank_leaves_out_its_batches_up_to_the_next_fence_and_nothing_is_repeated(
    samples: int, batch: int, before: int, late: int
) -> None:
    crowd = Crowd(samples, batch, 3)
    crowd.train(before)
    missed = crowd.train(late, lost=1)
    crowd.divide(2)
    crowd.train(samples)
    counts = Counter(crowd.trained[index] for index in range(samples))
    over = sum(crowd.trained.values()) + missed - samples
    assert missed <= late * batch
    assert 0 <= over <= 2
    assert counts[0] in range(missed - over, missed + 1)
    assert counts[2] <= over, "the next epoch's first samples"
    assert counts[0] + counts[1] + counts[2] == samples


def test_without_changes_ranks_have_the_samples_of_torchs_distributed_sampler() -> None:
    for rank in range(4):
        mine = ElasticSampler(range(40), seed=9)
        torchs = DistributedSampler[int](Numbers(40), num_replicas=4, rank=rank, seed=9)
        mine.divide(rank, 4)
        for epoch in range(3):
            mine.set_epoch(epoch)
            torchs.set_epoch(epoch)
            assert list(mine) == list(torchs)
            assert len(mine) == len(torchs)


@pytest.mark.parametrize("is_elastic", [False, True])
def test_a_plain_loop_divides_as_distributed_sampler(
    is_elastic: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    samplers = [ElasticSampler(range(12), seed=9) for _ in range(3)]  # before init()
    for rank, client in enumerate(NaiveCluster(3).run(lambda client: client)):
        monkeypatch.setattr(client.session, "elastic", is_elastic)
        monkeypatch.setattr(default, "client", client)
        mine = samplers[rank]
        torchs = DistributedSampler[int](Numbers(12), num_replicas=3, rank=rank, seed=9)
        for epoch in range(3):
            mine.set_epoch(epoch)
            torchs.set_epoch(epoch)
            assert len(mine) == 4
            assert list(mine) == list(torchs)


def test_before_init_the_launchers_ranks_divide(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(default, "client", None)
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    sampler = ElasticSampler(range(5), shuffle=False)
    assert len(sampler) == 3
    assert list(sampler) == [1, 3, 0]


def test_an_earlier_epoch_restarts_and_the_current_one_continues() -> None:
    sampler = ElasticSampler(range(10), shuffle=False)
    sampler.advance(4)
    sampler.set_epoch(0)
    assert list(sampler) == [4, 5, 6, 7, 8, 9]
    sampler.set_epoch(1)
    assert list(sampler) == list(range(10))
    sampler.set_epoch(0)
    assert list(sampler) == list(range(10))


def test_numbers_may_be_numpys_and_the_state_holds_plain_ones() -> None:
    sampler = ElasticSampler(range(8), shuffle=False, seed=np.int64(1))  # type: ignore[arg-type]
    sampler.divide(np.int64(1), np.int64(2))  # type: ignore[arg-type]
    sampler.set_epoch(np.int64(1))  # type: ignore[arg-type]
    sampler.advance(np.int64(2))  # type: ignore[arg-type]
    assert list(sampler) == [5, 7]
    held = sampler.state_dict()
    assert held == {"samples": 8, "seed": 1, "epoch": 1, "cursor": 12}
    assert {type(value) for value in held.values()} == {int}
    with pytest.raises(UsageError, match="epoch=0.5 is not an integer"):
        sampler.set_epoch(0.5)  # type: ignore[arg-type]


def test_another_dataset_is_refused() -> None:
    state = ElasticSampler(range(10)).state_dict()
    with pytest.raises(UsageError, match="11 samples here, 10 in the checkpoint"):
        ElasticSampler(range(11)).load_state_dict(state)
    with pytest.raises(ValueError, match="empty"):
        ElasticSampler([])


class Changing(LocalSession):
    """The first of so many ranks, by the number of fence points passed."""

    def __init__(self, ranks: dict[int, int]) -> None:
        super().__init__(load({}, {}))
        self._plan = ranks
        self.points = 0

    def pass_fence_point(self) -> None:
        self.points += 1

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        return dict.fromkeys(self.roster.ranks, value)

    @property
    def roster(self) -> JobRanks:
        fence = max(point for point in self._plan if point <= self.points)
        return JobRanks(fence, tuple(range(self._plan[fence])), ())


@pytest.mark.parametrize("workers", [0, 2], ids=["here", "read ahead"])
def test_prefetched_batches_are_reloaded_when_ranks_change(workers: int) -> None:
    sampler = ElasticSampler(range(40), shuffle=False)
    loader = DataLoader(
        Numbers(40),
        batch_size=4,
        sampler=sampler,
        num_workers=workers,
        persistent_workers=workers > 0,
    )
    state = State(Client(Changing({0: 1, 2: 2, 4: 3})), {"sampler": sampler})
    seen: list[Any] = []
    for epoch in state.epochs(2):
        seen += [(epoch, state.step, batch.tolist()) for batch in state.batches(loader)]
    assert seen[:7] == [
        (0, 0, [0, 1, 2, 3]),
        (0, 1, [4, 5, 6, 7]),
        (0, 2, [8, 10, 12, 14]),
        (0, 3, [16, 18, 20, 22]),
        (0, 4, [24, 27, 30, 33]),
        (0, 5, [36, 39]),
        (1, 6, [2, 5, 8, 11]),
    ]


def test_a_sampler_outside_the_state_follows_the_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    session = Changing({0: 2, 1: 3})
    monkeypatch.setattr(default, "client", Client(session))
    sampler = ElasticSampler(range(6), shuffle=False)
    assert (list(sampler), len(sampler)) == ([0, 2, 4], 3)
    session.pass_fence_point()
    assert (list(sampler), len(sampler)) == ([0, 3], 2)


def test_a_loader_whose_sampler_is_not_in_the_state_is_refused() -> None:
    state = State(Client(LocalSession(load({}, {}))), {})
    with pytest.raises(UsageError, match="RandomSampler"):
        next(state.batches(DataLoader(Numbers(4), shuffle=True)))
    loader = DataLoader(Numbers(4), sampler=gradsum.ElasticSampler(range(4)))
    with pytest.raises(UsageError, match="not a part"):
        next(state.batches(loader))


def test_the_share_before_init_is_loaded_once_for_each_environment(monkeypatch):
    monkeypatch.setattr(config, "load", load := Mock(wraps=config.load))
    monkeypatch.setenv("WORLD_SIZE", "7")
    sampler = ElasticSampler(range(14), shuffle=False)
    for rank in 1, 2:
        monkeypatch.setenv("RANK", str(rank))
        assert list(sampler) == [rank, rank + 7]
        assert sampler.share == (rank, 7)
        assert load.call_count == rank


def test_horovods_sampler_follows_the_ranks_without_a_state(monkeypatch):
    gradsum.init()
    try:
        sampler = horovod_elastic.ElasticSampler(range(6), shuffle=False)
        assert list(sampler) == list(range(6))
        monkeypatch.setattr(membership, "rank", lambda: 1)
        monkeypatch.setattr(membership, "size", lambda: 2)
        assert list(sampler) == [1, 3, 5]
        assert len(sampler) == 3
    finally:
        gradsum.shutdown()
