"""The vote by which the ranks of a group agree that a kind of sum is divided last."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from gradsum.errors import StallTimeout
from gradsum.worker.data_parallel.backend import same_scales
from gradsum.worker.data_parallel.backend.timeouts import BackendTimeout

BUCKET = torch.empty(7)
TIMEOUT = 120


def make_ranks(store=None, timeout=10 * TIMEOUT):
    store = store or dist.HashStore()
    timeouts = {"cpu": BackendTimeout(None, timedelta(seconds=timeout))}
    ranks = [same_scales.SameScales(Mock(rank=rank), store, 3, timeouts) for rank in range(3)]
    begin_pass(ranks)
    return ranks


def begin_pass(ranks):
    for rank in ranks:
        rank.begin_forward()


def sum_plainly(rank, tensor=BUCKET, in_backward=False):
    """Return whether the sum is scaled."""
    return rank.begin_sum(tensor, is_admitted=False, in_backward=in_backward, is_joined=False)


def sum_bucket(rank):
    """Return whether the bucket is divided last."""
    is_late = rank.admit_bucket(BUCKET)
    assert not rank.begin_sum(BUCKET, is_admitted=is_late, in_backward=True, is_joined=False)
    return is_late


def sum_together(ranks, start=sum_bucket):
    with ThreadPoolExecutor(len(ranks)) as pool:
        return list(pool.map(start, ranks, timeout=TIMEOUT))


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    def change(seconds):
        monkeypatch.setattr(same_scales, "_BUCKET_PATIENCE", seconds)
        monkeypatch.setattr(same_scales, "_PLAIN_PATIENCE", seconds)

    change(2 * TIMEOUT)
    return change


def test_only_the_first_bucket_of_a_kind_uses_the_store():
    ranks = make_ranks(store := Mock(wraps=dist.HashStore()))
    assert sum_together(ranks) == [True] * 3
    store.reset_mock()
    assert all(map(sum_bucket, ranks))
    assert not any(sum_plainly(ranks[0], torch.empty(count)) for count in range(8, 1000))
    assert not sum_plainly(ranks[0], BUCKET.double())
    assert not store.mock_calls


def test_a_kind_that_keeps_changing_stays_plain():
    ranks = make_ranks(store := Mock(wraps=dist.HashStore()))
    for step in range(same_scales._MAX_RETURNS + 2):
        store.reset_mock()
        begin_pass(ranks)
        assert sum_together(ranks) == [step < same_scales._MAX_RETURNS] * 3
        assert sum_together(ranks, sum_plainly) == [False] * 3
    assert not store.mock_calls


def test_a_rank_that_differs_alone_adapts_and_waits_once(patience):
    hooked, *others = ranks = make_ranks()
    assert sum_together(ranks) == [True] * 3
    for seconds in 0.0, 2 * TIMEOUT, 2 * TIMEOUT:
        patience(seconds)
        begin_pass(ranks)
        assert sum_together([hooked], sum_plainly) == [True] and all(map(sum_bucket, others))


def test_vetoes_do_not_grow_with_the_lengths(monkeypatch):
    monkeypatch.setattr(same_scales, "_MAX_VETOES", 10)
    rank, *_ = make_ranks(store := Mock())
    for count in range(2, 1000):
        assert not sum_plainly(rank, torch.empty(count // 2), in_backward=True)
    assert store.add.call_count == 10


def test_a_hook_ends_the_vote_and_all_later_ones():
    hooked, *others = make_ranks()
    for _ in range(3):
        assert not sum_plainly(hooked, in_backward=True)
        assert sum_together(others) == [False] * 2
        begin_pass(others)


def test_a_late_rank_only_postpones_the_vote_to_the_next_pass(patience):
    ranks = make_ranks()
    patience(0.0)
    assert not any(map(sum_bucket, ranks))
    patience(2 * TIMEOUT)
    assert not any(map(sum_bucket, ranks))
    begin_pass(ranks)
    assert sum_together(ranks) == [True] * 3


def test_ranks_agree_whenever_their_patience_ends(patience):
    for step in range(100):
        patience(step * 1e-5)
        assert len(set(sum_together(make_ranks()))) == 1


def test_votes_on_different_sums_do_not_add_up(patience):
    patience(0.2)
    ranks = make_ranks()
    sum_plainly(ranks[0])
    assert sum_together(ranks) == [False] * 3


def test_ranks_divide_first_once_the_store_is_gone():
    ranks = make_ranks(Mock(add=Mock(side_effect=dist.DistNetworkError)))
    for _ in range(5):
        assert not any(map(sum_bucket, ranks))
        begin_pass(ranks)


def test_an_abort_ends_a_vote():
    rank, *_ = make_ranks()
    rank._session.check = rank.abort
    assert sum_together([rank]) == [False]


def test_a_rank_that_vanishes_within_a_vote_fails_the_job():
    rank, *_ = make_ranks(Mock(add=Mock(side_effect=lambda key, by: 3 + by)), timeout=0.01)
    with pytest.raises(StallTimeout, match="sum of 7 x torch.float32"):
        rank.admit_bucket(BUCKET)
    assert rank._session.fail.called
