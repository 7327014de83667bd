"""The coordinator's part of summing again after ``join()`` (E7)."""

from __future__ import annotations

import pytest

from gradsum.proto.codec import pack
from gradsum.scheduler.members.gather import Joins
from gradsum.scheduler.members.reopening import Reopening, describe, merge


def test_the_highest_step_and_versions_are_taken() -> None:
    values = [pack(describe(7, {0: 5, 1: 5, 3: 1})), pack(describe(9, {0: 2, 2: 4, 9: 1}))]
    assert merge(values, 5) == Reopening(9, {0: 5, 1: 5, 2: 4, 3: 1, 4: 0})


@pytest.mark.parametrize("value", ["a running value", None, (1, [(-1, 2)]), (1.5, []), (1, [3])])
def test_one_objection_or_invalid_value_prevents_it(value: object) -> None:
    assert merge([pack(describe(1, {0: 1})), pack(value)], 2) is None


def test_a_late_copy_of_an_answered_join_is_ignored() -> None:
    joins = Joins()
    joins.add(0, 4)
    joins.close(0, 9)
    assert joins.is_stale(0, 4) and not joins.is_stale(0, 10)
    assert joins.complete_pending(set()) == []
