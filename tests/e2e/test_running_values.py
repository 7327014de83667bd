"""Running values in real processes: a worker and a server are killed, and no push gets lost."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import numpy as np
import pytest

from gradsum.errors import StallTimeout, UsageError
from tests.e2e.plain_worker import Array, Plain, addition, members, outcomes
from tests.support.daemons import QUICK, START, Daemons
from tests.support.polling import until

SLICES = {"GRADSUM_SLICE_BYTES": "4096"}
"""So that a value has 8 slices, on all servers."""


def contained(value: Array) -> set[tuple[int, ...]]:
    """How many pushes of each rank are in a value, by slice: an unbroken row from the first on."""
    rows = value.reshape(-1, 4, 2)
    counts, turns = rows[..., 0], rows[..., 1]
    assert np.array_equal(turns, counts * (counts + 1) // 2), rows
    slices = counts.reshape(-1, 64, 4)
    assert (slices == slices[:, :1]).all(), "a slice is a value of one moment"
    return {tuple(each) for each in slices[:, 0].tolist()}


def add(plain: Plain, times: int) -> Array:
    """Push so many times; each answer has all that this rank has pushed. Returns the last one."""
    rank = plain.session.rank
    for _ in range(times):
        turn = plain._turns.get("w", 0) + 1
        last = plain.push("w", addition(rank, turn), op="state", root=0).wait()
        found = contained(last)
        assert {each[rank] for each in found} == {turn}
        assert min(each[0] for each in found) >= 1, "it is seeded"
    return last


def keeps(plain: Plain) -> bool:
    """Whether a rank has the values that it keeps for others."""
    core = plain.session.io_thread.core
    assert core is not None
    backups = [stream.backup for stream in core.operations.streams.values()]
    return any(backup and all(flight.sum for flight in backup.flights) for backup in backups)


@pytest.fixture
def daemons(tmp_path: Path) -> Daemons:
    return Daemons(tmp_path, **QUICK, **SLICES)


@pytest.mark.parametrize(
    "turn", [0, *(pytest.param(turn, marks=pytest.mark.long) for turn in range(1, 50))]
)
def test_r3_no_push_is_lost_with_a_worker_and_a_server(daemons: Daemons, turn: int) -> None:
    """50 turns are 100 kills, at moments that always differ a little."""
    try:
        daemons.start(3, 2, None, "--min-workers", "2")
        other = daemons.worker(2, 3, "adding:w")
        with members([daemons.settings(rank, 3) for rank in (0, 1)]) as (root, second):
            early = second.push("w", addition(1, 1), op="state", root=0)
            assert "added" not in other.out and not early.handle.done()
            add(root, 1)
            assert {each[1] for each in contained(early.wait())} == {1}
            until(lambda: "added 5\n" in other.out, START, "rank 2 adds")
            os.kill(other.pid, signal.SIGKILL)
            other.wait(5.0)
            whole_lines = other.out.rpartition("\n")[0]  # the kill may cut the last one
            pushed = int(whole_lines.split()[-1])
            until(lambda: keeps(root), 10.0, "another rank keeps what only the lost one has read")
            os.kill(daemons.servers[0].pid, signal.SIGKILL)
            found = outcomes(lambda: add(root, 40), lambda: add(second, 25))
            assert all(isinstance(each, np.ndarray) for each in found), found
            last = contained(add(root, 1))
            assert {each[:2] for each in last} == {(42, 26)}
            assert {each[2] - pushed for each in last} <= {0, 1}, "what it has pushed stays"
    finally:
        daemons.close()


def test_r3_what_a_rank_has_pushed_stays_when_it_leaves(daemons: Daemons) -> None:
    """In a job with fixed members, which a server leaves after it."""
    try:
        daemons.start(2, 2)
        with members([daemons.settings(rank, 2) for rank in (0, 1)]) as (root, second):
            add(root, 1)
            add(second, 3)
            second.close()
            until(lambda: keeps(root), 10.0, "the other rank keeps the value")
            os.kill(daemons.servers[1].pid, signal.SIGKILL)
            assert contained(add(root, 4)) == {(5, 3, 0, 0)}
    finally:
        daemons.close()


def test_r2_a_rank_that_waits_for_the_seed_is_told_the_root(daemons: Daemons) -> None:
    try:
        daemons.start(2, 1)
        with members([daemons.settings(rank, 2) for rank in (0, 1)]) as (root, second):
            early = second.push("w", addition(1, 1), op="state", root=0)
            until(lambda: early.handle.op.missing, 5.0, "the server says who is missing")
            with pytest.raises(
                StallTimeout, match="'w' is not initialized after .* waiting for rank 0"
            ):
                early.wait(0.1)
            for policy, words in (({"root": 5}, "rank 5 of a job of 2"), ({}, "has root -1")):
                with pytest.raises(UsageError, match=words):
                    second.push("v", addition(1, 1), op="state", **policy)
            add(root, 1)
            assert contained(early.wait()) == {(1, 1, 0, 0)}
    finally:
        daemons.close()
