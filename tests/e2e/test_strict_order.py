"""torch's deterministic mode keeps the order of additions even above ``park_bytes`` (S6)."""

from contextlib import contextmanager

import numpy as np
import pytest
import torch

from gradsum import config
from gradsum.deploy.service.queries import ask
from tests.e2e.plain_worker import members
from tests.e2e.relays import serving
from tests.support.daemons import START
from tests.support.polling import until

BIG = 2.0**24
ADDENDS = (BIG, 1.0, -BIG)  # 0 in rank order, and 1 if rank 0 comes last


@contextmanager
def deterministic_mode(is_enabled):
    before = torch.are_deterministic_algorithms_enabled()
    torch.use_deterministic_algorithms(is_enabled)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(before)


def has_round_waiting_for_rank_0(daemons):
    servers = ask(daemons.address, START)["servers"]
    return any(list(each["info"].get("awaited", ())) == ["0"] for each in servers)


@pytest.mark.parametrize(
    ("park_bytes", "is_deterministic", "expected"),
    [("auto", False, 0.0), ("0", True, 0.0), ("0", False, 1.0)],
)
def test_the_sum_of_a_late_first_rank(tmp_path, park_bytes, is_deterministic, expected):
    with (
        serving(tmp_path, 3, GRADSUM_PARK_BYTES=park_bytes) as daemons,
        deterministic_mode(is_deterministic),
    ):
        flags = {"coordinator": daemons.address, "world_size": 3, "transport": "tcp"}
        with members([config.load(flags | {"rank": rank}, {}) for rank in range(3)]) as job:
            sums = [job[rank].push("x", np.full(4, ADDENDS[rank], "f4")) for rank in (1, 2)]
            until(lambda: has_round_waiting_for_rank_0(daemons), START, "ranks 1 and 2 have pushed")
            sums.append(job[0].push("x", np.full(4, ADDENDS[0], "f4")))
            assert [set(each.wait()) for each in sums] == [{expected}] * 3
