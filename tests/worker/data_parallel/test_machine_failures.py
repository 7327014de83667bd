"""Failures of a machine's NCCL group, whose futures are done as soon as a kernel is enqueued."""

from unittest.mock import Mock

import pytest
import torch

from gradsum.config import load
from gradsum.errors import PeerLost, StallTimeout
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.hierarchical import two_level_sums
from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.hierarchical.two_level_sums import TwoLevelSums
from gradsum.worker.exchange import nccl
from gradsum.worker.session.local_session import LocalSession


@pytest.fixture
def machine(monkeypatch):
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    monkeypatch.setattr(nccl, "connect", Mock())
    ranks = MachineRanks(((0, 1),), 0, "")
    return Collectives(ranks, torch.device("cuda:1"), 9.0, torch.distributed.HashStore())


@pytest.mark.parametrize(("ran", "blamed"), [(False, "of this machine"), (True, "other machines")])
def test_a_timeout_names_the_stalled_level(machine, ran, blamed):
    enqueued = torch.futures.Future()
    enqueued.set_result(None)
    work = Mock(get_future=lambda: enqueued, is_completed=lambda: ran)
    machine._sums.backend._reduce_scatter_base.return_value = work
    sums = TwoLevelSums(Client(LocalSession(load({}, {}))), machine)
    started = sums.begin(torch.ones(2), 2, "x", average=True, priority=0, wire="float32")
    with pytest.raises(StallTimeout, match=blamed):
        started.wait(0.0)


@pytest.mark.parametrize("failed", ["sum", "job"])
def test_the_group_is_aborted_once_after_a_failure(machine, failed):
    machine._sums.backend = Mock(["abort"])
    client = Client(LocalSession(load({}, {})))
    client.features.add(machine)
    if failed == "sum":
        TwoLevelSums(client, machine).fail(PeerLost("rank 1"))
    else:
        client.session.check = Mock(side_effect=PeerLost("rank 1"))
    client.close()
    machine._sums.backend.abort.assert_called_once_with()
    assert client.session.closed


def test_a_missing_worker_of_the_only_machine_is_an_error(machine, monkeypatch):
    monkeypatch.setattr(two_level_sums, "_GRACE", 0.0)
    enqueued = torch.futures.Future()
    enqueued.set_result(None)
    work = Mock(get_future=lambda: enqueued, is_completed=lambda: False)
    machine._sums.backend._reduce_scatter_base.return_value = work
    settings = load({"stall_timeout": 0.02, "stall_warning": 0.01}, {})
    sums = TwoLevelSums(Client(LocalSession(settings)), machine)
    started = sums.begin(torch.ones(2), 2, "x", average=True, priority=0, wire="float32")
    sums.collect()
    with pytest.raises(StallTimeout, match=r"'x' is not summed .* a worker of this machine"):
        started.wait(0.0)
    machine.abort()
    machine._sums.backend.abort.assert_called_once_with()
    machine._sums.backend._allgather_base.assert_not_called()


def test_the_watchdog_of_nccl_fires_long_after_the_timeout(monkeypatch):
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    monkeypatch.setattr(nccl, "connect", connect := Mock())
    ranks = MachineRanks(((0, 1),), 0, "")
    Collectives(ranks, torch.device("cuda:1"), 300.0, torch.distributed.HashStore())
    assert connect.call_args.args[-1].total_seconds() > 2 * (300.0 + two_level_sums._GRACE)


def test_a_failed_job_ends_the_wait_for_a_rank_that_never_connects():
    client = Mock()
    client.session.settings.stall_timeout = 10.0
    client.session.check.side_effect = PeerLost("worker rank 1 has failed", hint="see its log")
    ranks, store = MachineRanks(((0, 1),), 0, ""), torch.distributed.HashStore()
    with pytest.raises(PeerLost, match="worker rank 1 has failed"):
        two_level_sums.sums_of(client, ranks, torch.device("cpu"), store)


@pytest.mark.parametrize(
    ("text", "known", "kind", "message"),
    [
        ("Timed out", None, StallTimeout, "'x' was not summed .* of rank 0-1: Timed out"),
        ("Connection closed", None, PeerLost, "'x' was not summed .*: Connection closed"),
        ("Connection closed", PeerLost("rank 1 was killed"), PeerLost, "^rank 1 was killed"),
    ],
)
def test_an_error_of_the_collective_fails_its_sum(machine, text, known, kind, message):
    future = torch.futures.Future()
    machine._sums.backend._reduce_scatter_base.return_value = Mock(get_future=lambda: future)
    client = Client(LocalSession(load({}, {})))
    sums = TwoLevelSums(client, machine)
    started = sums.begin(torch.ones(2), 2, "x", average=True, priority=0, wire="float32")
    client.session.check = Mock(side_effect=known)
    future.set_exception(RuntimeError(text))
    client.session.check = Mock()
    with pytest.raises(kind, match=message):
        started.wait(30.0)
