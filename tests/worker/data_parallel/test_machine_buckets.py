"""Buckets of DistributedOptimizer, and the order of steps inside a machine."""

from __future__ import annotations

import sys
import threading
from queue import SimpleQueue
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from gradsum.config import load
from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.compression_state import CompressionState
from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
from gradsum.worker.data_parallel.hierarchical.sum_in_flight import SumInFlight
from gradsum.worker.data_parallel.hierarchical.task_queue import TaskQueue
from gradsum.worker.data_parallel.optimizer import machine_buckets as buckets
from gradsum.worker.data_parallel.optimizer.machine_buckets import assign_buckets
from gradsum.worker.data_parallel.optimizer.machine_pushes import GroupPushes
from gradsum.worker.data_parallel.optimizer.window import WindowEnd
from gradsum.worker.exchange.communicator import Communicator
from gradsum.worker.session.local_session import LocalSession
from gradsum.worker.tensors.compression import Compression
from tests.support import PROCESS_LIMIT
from tests.worker.buckets import Sums, tracked
from tests.worker.models import backward, sgd


def test_buckets_are_the_same_whatever_order_a_rank_registers_in(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(buckets, "BUCKET_BYTES", 40)
    half = torch.float16
    rows = [tracked(0, 3), tracked(1, 8), tracked(2, 5, half), tracked(3, 4), tracked(4, 1)]
    found = [assign_buckets(list(enumerate(order)), "opt0", 7) for order in (rows, rows[::-1])]
    shown = [
        [
            (
                b.name,
                b.wire,
                b.layout.numel,
                [(at, s.numel()) for at, s in zip(b.layout.offsets, b.layout.shapes, strict=True)],
            )
            for b in each
        ]
        for each in found
    ]
    assert (
        shown[0]
        == shown[1]
        == [
            ("opt0/bucket 7", "float32", 13, [(0, 1), (1, 4), (5, 8)]),
            ("opt0/bucket 8", "float16", 5, [(0, 5)]),
            ("opt0/bucket 9", "float32", 3, [(0, 3)]),
        ]
    )
    assert list(found[0][0].parameters) == [4, 3, 1]
    assert list(found[1][0].parameters) == [0, 1, 3]


@pytest.mark.parametrize("full", [1, 2])
def test_a_bucket_for_which_memory_is_lacking_begins_at_the_end_of_the_window(full: int) -> None:
    """By then the backward pass has freed some. It cannot be left out: other ranks wait for it."""
    sums: Any = Sums(full)
    session: Any = LocalSession(load({}, {}))
    rows = [tracked(key, 2) for key in range(2)]
    for each in rows:
        each.parameter.requires_grad_()
    pushes = GroupPushes(session, rows, (), True, CompressionState(session, Compression.none), sums)
    pushes.grow(2, "opt0")
    for index, each in enumerate(rows):
        each.parameter.grad = torch.full((2,), index + 1.0)
        pushes.push(index, 1)
    assert sums.begun == []
    if full == 1:
        assert len(pushes.end(WindowEnd(1, [], []))) == 2
        assert [each.tolist() for each in sums.begun] == [[2, 2, 1, 1, 1, 1]]
    else:
        with pytest.raises(UsageError, match=r"rank 0 cannot take part.*out of memory") as raised:
            pushes.end(WindowEnd(1, [], []))
        assert sums.failure is raised.value


class Slow(LocalSession):
    """The report of all ranks on their first step comes late."""

    asked = 0

    def firings(self, group: str) -> dict[int, int] | None:
        self.asked += 1
        return super().firings(group) if self.asked > 5 else None


@pytest.mark.parametrize("waits", [False, True])
def test_on_gpus_all_ranks_begin_with_early_pushes_at_the_same_hook(waits: bool) -> None:
    session = Slow(load({}, {}))
    weights = [torch.nn.Parameter(torch.zeros(1)) for _ in range(3)]
    optimizer = sgd(Client(session), *((str(i), weight) for i, weight in enumerate(weights)))
    optimizer._gradients._pushes.waits = waits
    early = []
    for _ in range(3):
        optimizer.zero_grad()
        backward(torch.cat([*weights]), 1.0)
        early.append(len(optimizer._gradients._pushes._open_rounds))
        optimizer.step()
    assert early == ([0, 3, 3] if waits else [0, 0, 1])


def test_the_process_group_of_a_gpu_ends_after_the_job_is_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    done: list[Any] = []
    monkeypatch.setattr(torch.cuda, "synchronize", done.append)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    machine: Any = Collectives.__new__(Collectives)
    machine.device = torch.device("cuda:1")
    machine._sums = Communicator((0,), 0, machine.device, done.append)
    group = type("Group", (), {"abort": lambda _: done.append(client.session.closed)})
    machine._sums.backend = group()
    client = Client(LocalSession(load({}, {})))
    client.features.add(machine)
    client.close()
    assert done == [torch.device("cuda:1"), True]
    assert client.session.closed


def test_tasks_keep_their_order_behind_one_that_waits_or_exits() -> None:
    released = threading.Event()
    taken: SimpleQueue[str] = SimpleQueue()
    tasks = TaskQueue()
    tasks.submit(lambda: taken.put("a" if released.wait(PROCESS_LIMIT) else "late"))
    tasks.submit(sys.exit)
    tasks.submit(lambda: taken.put("b"))
    assert taken.empty()
    released.set()
    assert [taken.get(timeout=PROCESS_LIMIT) for _ in range(2)] == ["a", "b"]


def test_every_stream_that_reads_a_bucket_waits_for_its_all_gather():
    bucket = SumInFlight(Mock(), tracked(0, 2).spec, torch.ones(2), True, 0, is_padded=True)
    gathered = Mock()
    bucket.end(gathered)
    for readers in (1, 2):
        assert bucket.finish().tolist() == [1.0, 1.0]
        assert gathered.wait.call_count == readers


@pytest.mark.parametrize(("waits", "priorities"), [(False, [2, 1, 0]), (True, [0, 1, 2])])
def test_a_step_that_waits_for_all_buckets_lets_none_overtake_another(
    monkeypatch: pytest.MonkeyPatch, waits: bool, priorities: list[int]
) -> None:
    monkeypatch.setattr(buckets, "BUCKET_BYTES", 8)
    sums = Mock(wraps=Sums(), waits=waits, ranks=Mock(nonblocking=False))
    session: Any = LocalSession(load({}, {}))
    rows = [tracked(key, 2) for key in range(3)]
    for each in rows:
        each.parameter.requires_grad_()
        each.parameter.grad = torch.ones(2)
    compression = CompressionState(session, Compression.none)
    pushes = GroupPushes(session, rows, (), True, compression, sums)
    pushes.grow(3, "opt0")
    pushes.end(WindowEnd(1, [2, 1, 0], []))
    assert [call.kwargs["priority"] for call in sums.begin.call_args_list] == priorities
    sums.collect.assert_called_once_with(last_first=not waits)
