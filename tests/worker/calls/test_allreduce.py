"""What sums of process groups ask of a job."""

from __future__ import annotations

import pytest

from gradsum.errors import UsageError
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.client import Client
from gradsum.worker.features.conflicts import FSDP, require_compatible
from tests.worker.naive import NaiveCluster, NaiveSession


def test_torchs_groups_are_refused_in_a_job_that_may_shrink() -> None:
    session = NaiveSession(NaiveCluster(2), 0)
    require_compatible(FSDP, Client(session).features)
    session.elastic = True
    with pytest.raises(UsageError, match="FSDP has fixed members.*--min-workers") as raised:
        require_compatible(FSDP, Client(session).features)
    assert "DistributedOptimizer" in str(raised.value)


def test_groups_of_the_same_ranks_have_names_of_their_own_alike_on_their_ranks() -> None:
    clients = [Client(NaiveSession(NaiveCluster(4), rank)) for rank in (0, 3)]
    for ranks in ((3, 0), (0, 3), (0, 1)):
        names = {AllReduce.among(client, ranks, "group").name for client in clients}
        assert len(names) == 1
    first, second, other = (
        AllReduce.among(clients[0], ranks, "group").name for ranks in ((0, 3), (0, 3), (0, 1))
    )
    assert len({first, second, other}) == 3
    many = AllReduce.among(clients[0], range(0, 4000, 2), "group").name
    assert len(many) < 200
