"""Failures of a machine's NCCL group, whose calls return as soon as a kernel is enqueued."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import torch

from gradsum.config import load
from gradsum.errors import PeerLost, StallTimeout
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.hierarchical import sum_in_flight, two_level_sums
from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.hierarchical.two_level_sums import TwoLevelSums
from gradsum.worker.exchange import nccl
from gradsum.worker.hang_notes import HangNotes
from gradsum.worker.session.local_session import LocalSession


@pytest.fixture
def machine(monkeypatch):
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    monkeypatch.setattr(nccl, "connect", Mock())
    ranks = MachineRanks(((0, 1),), 0, "")
    return Collectives(ranks, torch.device("cuda:1"), 9.0, torch.distributed.HashStore())


@pytest.fixture
def create_sums(machine, monkeypatch):
    """Return a function that creates a series on ``machine``, whose kernels ``ran`` or hang."""
    monkeypatch.setattr(two_level_sums, "lanes_of", lambda device: None)
    monkeypatch.setattr(two_level_sums, "lease_communicator", lambda *_: machine)
    monkeypatch.setattr(machine, "_stage", nullcontext)  # the tensors are on the CPU

    def create(client, *, ran=True):
        sums = TwoLevelSums(client, machine.ranks, machine.device)
        sums._record_event = lambda: Mock(done=lambda: ran)
        sums.connect()
        return sums

    return create


@pytest.mark.parametrize(("ran", "blamed"), [(False, "of this machine"), (True, "other machines")])
def test_a_timeout_names_the_stalled_level(create_sums, ran, blamed):
    sums = create_sums(Client(LocalSession(load({}, {}))), ran=ran)
    started = sums.begin(torch.ones(2), 2, "x", average=True, priority=0, wire="float32")
    with pytest.raises(StallTimeout, match=blamed):
        started.wait(0.0)


@pytest.mark.parametrize("failed", ["sum", "job"])
def test_the_group_is_aborted_once_after_a_failure(machine, create_sums, failed):
    machine._sums.backend = Mock(["abort"])
    client = Client(LocalSession(load({}, {})))
    client.features.add(machine)
    if failed == "sum":
        create_sums(client).fail(PeerLost("rank 1"))
    else:
        client.session.check = Mock(side_effect=PeerLost("rank 1"))
    client.close()
    machine._sums.backend.abort.assert_called_once_with()
    assert client.session.closed


def test_a_missing_worker_of_the_only_machine_is_an_error(machine, create_sums, monkeypatch):
    monkeypatch.setattr(sum_in_flight, "GRACE", 0.0)
    settings = load({"stall_timeout": 0.02, "stall_warning": 0.01}, {})
    sums = create_sums(Client(LocalSession(settings)), ran=False)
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
    assert connect.call_args.args[-1].total_seconds() > 2 * (300.0 + sum_in_flight.GRACE)


def test_a_failed_job_ends_the_wait_for_a_rank_that_never_connects():
    client = Mock()
    client.session.hangs = HangNotes()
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
def test_an_error_of_the_collective_fails_its_sum(machine, create_sums, text, known, kind, message):
    client = Client(LocalSession(load({}, {})))
    sums = create_sums(client)
    started = sums.begin(torch.ones(2), 2, "x", average=True, priority=0, wire="float32")
    machine._sums.backend._allgather_base.return_value.wait.side_effect = RuntimeError(text)
    client.session.check = Mock(side_effect=known)
    sums.collect()
    client.session.check = Mock()
    with pytest.raises(kind, match=message):
        started.wait(30.0)
