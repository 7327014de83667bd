"""A worker that never reads what servers send: they keep what it is owed, and nothing piles up."""

from __future__ import annotations

import statistics
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from tests.e2e.daemons import running
from tests.e2e.plain_worker import Plain, members, outcomes

MIB = 1 << 20
SLICE = MIB // 4
CREDIT = 8 * SLICE
TURNS = 15


def listen(plain: Plain, wanted: bool) -> None:
    """From now on the data connections of this worker are read, or nothing is."""
    comm = plain.session.member.io_thread

    def change(now: float) -> None:
        for connection in comm._servers:
            if wanted:
                comm._poller.register(connection.data)
            else:
                comm._poller.unregister(connection.data)

    comm.post(change)


def rounds(name: str, plains: list[Plain], count: int) -> float:
    """Sum 4 MiB of a domain so many times; the seconds that it took."""
    domain = tuple(plain.session.rank for plain in plains)
    begun = time.monotonic()
    for turn in range(1, count + 1):
        values = [np.full(MIB, 4.0**rank + turn, np.float32) for rank in domain]
        pushes = outcomes(
            *(
                partial(plain.push, name, mine, ranks=domain)
                for plain, mine in zip(plains, values, strict=True)
            )
        )
        for got in outcomes(*(push.wait for push in pushes)):
            assert np.array_equal(got, sum(values))
    return time.monotonic() - begun


@pytest.mark.slow
def test_a_worker_that_never_reads_costs_a_server_its_credit_and_no_more(tmp_path: Path) -> None:
    settings = {"GRADSUM_SLICE_BYTES": str(SLICE), "GRADSUM_PACK_BYTES": "0"}
    with (
        running(tmp_path, workers=3, servers=1, env=settings) as daemons,
        members([daemons.settings(rank, 3, transport="tcp") for rank in range(3)]) as job,
    ):
        server = daemons.servers[0]
        rounds("all", job, 4)
        before_deaf = rounds("two", job[:2], 20)
        memory = server.rss
        listen(job[2], False)
        late = [
            plain.push("late", np.full(4 * MIB, 4.0**r, np.float32)) for r, plain in enumerate(job)
        ]
        for push in late[:2]:
            assert (push.wait() == 21).all()
        owed = 4 * 4 * MIB  # the sum itself, which rank 2 may still ask for
        after = rounds("still two", job[:2], 20)
        growth = server.rss - memory - owed
        print(f"memory grew by {growth / MIB:.1f} MiB; 20 rounds: {before_deaf:.2f}, {after:.2f} s")
        assert growth < CREDIT + 8 * MIB  # and what an allocator keeps; 320 MiB went through
        assert not late[2].handle.done()
        listen(job[2], True)


@pytest.mark.long
def test_a_domain_is_not_slowed_by_another_ones_deaf_member(tmp_path: Path) -> None:
    """In turns: rank 3 reads or does not, while it is owed a sum larger than its credit."""
    settings = {"GRADSUM_SLICE_BYTES": str(SLICE), "GRADSUM_PACK_BYTES": "0"}
    with (
        running(tmp_path, workers=4, servers=1, env=settings) as daemons,
        members([daemons.settings(rank, 4, transport="tcp") for rank in range(4)]) as job,
    ):
        rounds("ours", job[:2], 40)
        ratios = []
        for turn in range(TURNS):
            calm = rounds("ours", job[:2], 40)
            listen(job[3], False)
            late = [
                plain.push("theirs", np.full(4 * MIB, 4.0**rank, np.float32), ranks=(2, 3))
                for rank, plain in enumerate(job[2:], 2)
            ]
            assert (late[0].wait() == 80).all()
            ratios.append(rounds("ours", job[:2], 40) / calm)
            assert not late[1].handle.done(), turn
            listen(job[3], True)
            assert (late[1].wait() == 80).all()
        print(
            f"time beside a deaf member by time without: median {statistics.median(ratios):.3f},"
            f" {sorted(ratios)}"
        )
        assert statistics.median(ratios) < 1.15  # a machine has other work, too
