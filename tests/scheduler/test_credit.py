"""The receiver's credit: cumulative offsets, and how far a sender may run ahead."""

from itertools import permutations

import pytest

from gradsum.scheduler.transfer.credit import (
    ACTIVE,
    CREDIT_SLICES,
    FRAME_COST,
    MEMORY_SHARE,
    Bounds,
    Inflow,
    Skew,
)


def make_inflow(progress=0, last=10.0):
    inflow = Inflow()
    inflow.seen, inflow.progress, inflow.last = 700, progress, last
    return inflow


def test_f1_the_limit_is_the_credit_beyond_what_has_arrived():
    inflow = make_inflow()
    assert inflow.grant(1_000, Skew(0)) == (700, 1_700, 1_700)
    assert inflow.grant(100, Skew(0)) == (700, 800, 800)
    assert inflow.granted == 1_700


def test_f1_the_credit_of_the_plan_takes_precedence_over_the_setting():
    assert Bounds().size_credit(100) == CREDIT_SLICES * (100 + FRAME_COST)
    assert Bounds(5_000).size_credit(100) == 5_000
    assert Bounds(5_000).size_credit(100, 2) == 2 * (100 + FRAME_COST)


def test_only_the_default_credit_grows_to_fill_a_link():
    for pipe in (1 << 20, 20 << 20):
        assert Bounds().size_credit(100, 0, pipe) == 2 * pipe
        assert Bounds(7, 5).size_credit(100, 0, pipe) == 7


@pytest.mark.parametrize("senders", [1, 4, 1000])
def test_the_credit_of_all_senders_fits_the_receivers_memory(senders):
    bounds = Bounds(memory=1 << 30)
    assert bounds.limit_pipe(1_000, senders) == 1_000
    window = bounds.size_credit(100, 0, bounds.limit_pipe(1e12, senders))
    assert window * senders == pytest.approx((1 << 30) / MEMORY_SHARE, rel=1e-3)


@pytest.mark.parametrize(("slack", "hold"), [(50, 700), (400, 1_000), (9_999, 1_700)])
def test_f2_a_hold_is_between_what_was_seen_and_the_limit(slack, hold):
    fast, skew = make_inflow(100), Skew(slack)
    skew.update([fast, make_inflow()], 10.0)
    assert fast.grant(1_000, skew) == (700, hold, 1_700)


def test_f2_the_lead_counts_from_the_slowest_other_sender_that_is_active():
    fast, slow, skew = make_inflow(900), make_inflow(500), Skew(150)
    inflows = [fast, slow, make_inflow(950), make_inflow(0, 10.0 - 2 * ACTIVE)]
    for order in permutations(inflows):
        skew.update(order, 10.0)
        assert [each.grant(1_000, skew)[1] for each in (fast, slow)] == [700, 700 + 550]
    skew.update(inflows, 10.0 + 2 * ACTIVE)
    assert fast.grant(1_000, skew)[1] == 1_700
    skew.update([fast], 10.0)
    assert fast.grant(1_000, skew)[1] == 1_700
