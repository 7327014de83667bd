"""Failures of a machine's NCCL group, whose futures are done as soon as a kernel is enqueued."""

from unittest.mock import Mock

import pytest
import torch

from gradsum.config import load
from gradsum.errors import PeerLost, StallTimeout
from gradsum.worker.calls.client import Client
from gradsum.worker.session.local_session import LocalSession
from gradsum.worker.training.hierarchical.collectives import Collectives
from gradsum.worker.training.hierarchical.ranks import MachineRanks
from gradsum.worker.training.hierarchical.two_level_sums import TwoLevelSums


@pytest.fixture
def machine(monkeypatch):
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    monkeypatch.setattr(Collectives, "_open", Mock())
    ranks = MachineRanks(((0, 1),), 0, "")
    return Collectives(ranks, torch.device("cuda:1"), 9.0, torch.distributed.HashStore())


@pytest.mark.parametrize(("ran", "blamed"), [(False, "of this machine"), (True, "other machines")])
def test_a_timeout_names_the_stalled_level(machine, ran, blamed):
    enqueued = torch.futures.Future()
    enqueued.set_result(None)
    work = Mock(get_future=lambda: enqueued, is_completed=lambda: ran)
    machine._sums._reduce_scatter_base.return_value = work
    sums = TwoLevelSums(Client(LocalSession(load({}, {}))), machine)
    started = sums.begin(torch.ones(2), 2, "x", average=True, priority=0, wire="float32")
    with pytest.raises(StallTimeout, match=blamed):
        started.wait(0.0)


@pytest.mark.parametrize("method", ["abort", "_shutdown"])
@pytest.mark.parametrize("failed", ["sum", "job"])
def test_the_group_is_aborted_once_after_a_failure(machine, method, failed):
    machine._sums = Mock([method])
    client = Client(LocalSession(load({}, {})))
    client.closing.add(machine)
    if failed == "sum":
        TwoLevelSums(client, machine).fail(PeerLost("rank 1"))
    else:
        client.session.check = Mock(side_effect=PeerLost("rank 1"))
    client.close()
    getattr(machine._sums, method).assert_called_once_with()
    assert client.session.closed
