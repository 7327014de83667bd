"""A job with many servers on a machine (E8a, C6), as processes."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from gradsum.scheduler.plan.policy import make_shard_route
from tests.e2e.plain_worker import Plain, members
from tests.support.daemons import running

SERVERS = 10


def require_sum(job: list[Plain], name: str, size: int, **policy: str) -> None:
    values = np.arange(size, dtype="i4")
    pushes = [plain.push(name, values + rank, **policy) for rank, plain in enumerate(job)]
    for push in pushes:
        np.testing.assert_array_equal(push.wait(60.0), 2 * values + 1)


def list_used(job: list[Plain]) -> list[set[int]]:
    return [set(plain.session.transports()) for plain in job]


def test_workers_connect_to_the_servers_that_they_use_and_outlive_them(tmp_path: Path) -> None:
    route = make_shard_route(2, 5)
    with running(tmp_path, 2, SERVERS, env={"GRADSUM_SLICE_BYTES": "65536"}) as daemons:
        with members([daemons.settings(rank, 2) for rank in range(2)]) as job:
            require_sum(job, "small", 3)
            assert list_used(job) == [{0}] * 2
            require_sum(job, "shard", 1 << 19, route=route)
            assert list_used(job) == [{0, 4, 5}] * 2
            daemons.servers[4].kill_group()
            require_sum(job, "shard", 1 << 19, route=route)
            assert all(4 not in used for used in list_used(job))
            require_sum(job, "large", 1 << 20)
            assert list_used(job) == [set(range(SERVERS)) - {4}] * 2
            require_sum(job, "shard", 1 << 19, route=route)
