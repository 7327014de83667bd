"""The status of a real job says who waits for whom."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from gradsum.deploy.inspect.top.as_json import format_json
from gradsum.deploy.service.queries import ask
from gradsum.scheduler.coordinator.status.job_status import read_status
from tests.e2e.plain_worker import expected, members, mine, outcomes
from tests.support.daemons import running
from tests.support.polling import until


def test_a_rank_that_does_not_push_is_awaited(tmp_path: Path) -> None:
    views = []

    def view() -> Any:
        views.append(format_json(read_status(ask(service.address, 10.0))))
        return views[-1]

    with running(tmp_path, workers=2, servers=1) as service:
        with members([service.settings(rank, 2) for rank in (0, 1)]) as (zero, one):
            both = [partial(each.total, "w", mine(r, 1)) for r, each in enumerate((zero, one))]
            for got in outcomes(*both):
                assert np.array_equal(got, expected(2, 1))
            assert not view()["waits"]
            push = zero.push("w", mine(0, 2))
            until(
                lambda: [w["missing"] for w in view()["waits"]] == [[1]], 20.0, "the missing rank"
            )
            (wait,) = views[-1]["waits"]
            assert (wait["ranks"], wait["what"]) == ([0], "tensor w")
            assert wait["seconds"] is not None and wait["seconds"] >= 1.0
            assert np.array_equal(one.total("w", mine(1, 2)), push.wait())
            until(lambda: not view()["waits"], 20.0, "the end of the wait")
