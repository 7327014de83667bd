"""Any number of lengths takes a bounded number of names, bytes and records."""

from unittest.mock import Mock

import torch

from gradsum.proto.control import CONTROL
from gradsum.proto.limits import MAX_CONTROL
from gradsum.worker.calls import lengths
from gradsum.worker.calls.allreduce import MAX_IN_FLIGHT, AllReduce
from gradsum.worker.calls.lengths import NameBudget, pad_length, split_length
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from tests.worker.naive import NaiveCluster


def test_all_lengths_share_few_parts_and_paddings():
    counts = [*range(1, 70_000, 7), *range(1, 1 << 32, 999_983)]
    parts = [split_length(count) for count in counts]
    assert [sum(each) for each in parts] == counts
    assert max(map(len, parts)) == 6 and len(set().union(*parts)) <= 570
    assert all(count <= pad_length(count) <= max(1.5 * count, 128) for count in counts)
    assert len(set(map(pad_length, counts))) <= 51


def test_a_budget_counts_names_and_bytes_and_keeps_its_answers():
    budget = NameBudget(100)
    for _ in range(2):
        assert budget.admit("first", 1, 60) and not budget.admit("large", 1, 60)
        assert not budget.admit("many", lengths.MAX_NAMES, 1) and budget.admit("small", 1, 40)


def test_the_names_of_a_group_do_not_grow_with_its_lengths(monkeypatch):
    monkeypatch.setattr(lengths, "MAX_NAMES", 2 * MAX_IN_FLIGHT)

    def work(client):
        group = AllReduce(client, "group0")
        for count in (256 * high + low for high in range(1, 13) for low in range(1, 13)):
            started = group.begin(torch.arange(count) * (client.session.rank + 1), average=False)
            started.handle.wait()
            assert torch.equal(started.finish(), 3 * torch.arange(count))

    (cluster := NaiveCluster(2)).run(work)
    assert len(cluster.table) == 2 + (12 + 12 + 1) * MAX_IN_FLIGHT


def test_any_error_of_a_script_fits_its_message():
    protocol = Mock(outbox=[])
    WorkerProtocol.abort(protocol, "KeyError: \ud800" + "y" * MAX_CONTROL)
    assert CONTROL.decode(CONTROL.encode(protocol.outbox[0])).message.startswith("KeyError: ")
