"""The slice size for measured links."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradsum.scheduler.tuning.slice_size import (
    LARGEST,
    SMALLEST,
    compute_slice_size,
    round_slice_size,
)

MB = 1_000_000


@pytest.mark.parametrize(
    ("rate", "senders", "step", "kib"),
    [
        (119, 4, 1000, 256),  # all copies take 10 ms
        (119, 2, 1000, 512),
        (1000, 4, 1000, 2048),
        (12_000, 4, 1000, 4096),
        (24, 4, 1000, 64),  # or have 300 kB
        (7, 8, 1000, 32),
        (3125, 64, 1000, 512),  # the thread keeps up with the link
        (1200, 4, 1, 256),  # a small step is still divided
        (2.4, 4, 8, 32),
        (2.4, 4, 0.06, 16),
    ],
)
def test_slices_follow_the_rate_the_senders_and_the_step(rate, senders, step, kib):
    assert round_slice_size(compute_slice_size(rate * MB, senders, step * MB)) == kib << 10


def test_more_servers_than_senders_do_not_lengthen_the_window():
    windows = [k * compute_slice_size(1000 * MB, 2, 1000 * MB, servers=k) for k in (4, 16)]
    assert windows == pytest.approx([10 * MB] * 2)


def test_busy_processors_get_larger_slices_but_none_that_blocks_a_slow_link():
    sizes = [compute_slice_size(rate * MB, 4, 32 * MB, busy=True) for rate in (119, 1)]
    assert [round_slice_size(size) >> 10 for size in sizes] == [1024, 64]


@given(st.floats(1e3, 1e12), st.integers(1, 65536), st.integers(0, 1 << 40), st.booleans())
def test_a_size_is_within_its_bounds(rate, senders, nbytes, busy):
    size = round_slice_size(compute_slice_size(rate, senders, nbytes, busy=busy))
    assert SMALLEST <= size <= LARGEST
