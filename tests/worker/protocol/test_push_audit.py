"""The record of restorations in a mask, and the verdict on a receipt's entry (R5, R6)."""

import pytest

from gradsum.worker.protocol.push_audit import Tally, Verdict
from gradsum.worker.protocol.restorations import (
    MAX_RECORDED_RANKS,
    Restoration,
    join_mask,
    split_mask,
)

ENTRIES = tuple(Restoration(epoch, epoch, epoch - 1, 2**40 + epoch) for epoch in range(1, 20))


@pytest.mark.parametrize(
    ("ranks", "kept"), [(3, 12), (3000, 6), (MAX_RECORDED_RANKS, 1), (MAX_RECORDED_RANKS + 1, 0)]
)
def test_r5_the_newest_restorations_that_fit_survive_a_servers_parity_bits(ranks, kept):
    bits = int.from_bytes(join_mask(b"\x01", ranks, ENTRIES), "little") ^ 1 << ranks - 1
    mask = bits.to_bytes((bits.bit_length() + 7) // 8, "little")
    parities, found = split_mask(mask)
    assert len(mask) <= 512 and found == ENTRIES[len(ENTRIES) - kept :]
    assert int.from_bytes(parities, "little") == 1 | 1 << ranks - 1


@pytest.mark.parametrize(
    ("moved", "pushes", "is_odd", "unanswered", "verdict"),
    [
        (3, 20, True, None, Verdict.KEPT),
        (3, 15, True, None, Verdict.KEPT),
        (3, 15, False, None, Verdict.LOST),
        (3, 10, True, None, Verdict.LOST),
        (2, 10, True, None, Verdict.KEPT),
        (3, 20, True, 2, Verdict.DOUBTFUL),
        (3, 20, True, 3, Verdict.KEPT),
        (3, 10, True, 2, Verdict.LOST),
    ],
)
def test_r6_a_push_is_lost_if_a_later_owner_has_started_before_it(
    moved, pushes, is_odd, unanswered, verdict
):
    tally = Tally(version=5, epoch=2, before=10, after=20, unanswered=unanswered)
    assert tally.judge(is_odd, [Restoration(moved, moved, 1, pushes)]) is verdict
