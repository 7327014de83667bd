"""Whole numbers of any kind are taken, everything else is refused by name."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from gradsum.errors import UsageError
from gradsum.integers import index, require_int


class Three:
    def __index__(self) -> int:
        return 3


@pytest.mark.parametrize(
    "value", [3, np.int64(3), np.uint8(3), np.array(3), torch.tensor(3), torch.tensor([3]), Three()]
)
def test_whatever_is_an_index_becomes_a_plain_int(value: Any) -> None:
    assert type(require_int(value, "root_rank", 0)) is int
    assert require_int(value, "root_rank", 0) == 3


@pytest.mark.parametrize(
    "value",
    [
        1.5,
        2.0,
        "0",
        None,
        np.bool_(True),
        np.float64(1),
        torch.tensor(1.0),
        torch.tensor([1, 2]),
        torch.empty(1, dtype=torch.int64, device="meta"),
        -1,
        1 << 62,
    ],
    ids=repr,
)
def test_anything_else_is_refused_by_name(value: Any) -> None:
    with pytest.raises(
        UsageError, match=r"^root_rank=.* is not an integer (of at least|from) 0"
    ) as error:
        require_int(value, "root_rank", 0)
    assert "pass root_rank as int" in str(error.value)
    if not isinstance(value, int):
        assert index(value) is None


def test_the_error_for_a_large_integer_names_the_upper_bound():
    with pytest.raises(UsageError, match="seed=10 is not an integer from 0 to 9"):
        require_int(10, "seed", 0, 9)
