"""What a worker does periodically, or for each tensor, does not grow with the pending tensors."""

import gc
from unittest.mock import Mock

import pytest

from gradsum.proto import peer
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.reservations import MemoryReservation
from gradsum.worker.embeddings.module import HostedTable
from gradsum.worker.network import watchdog
from gradsum.worker.protocol import events
from gradsum.worker.protocol.sender import PULL_FIRST
from gradsum.worker.tensors.bulk import MANY_TENSORS, defer_collection
from tests.sim.build import OneWorker, spec


def wait_for(count, gap=0.0):
    """Return a worker that waits for broadcasts, and its operations."""
    policy = Policy("broadcast", 1)
    worker, ops = OneWorker(*(spec(f"t{key}", policy=policy) for key in range(count))), []
    for key in range(count):
        ops.append(worker.submit(1, None, key=key))
        worker.now += gap
    return worker, ops


def list_pulls(worker):
    worker.clear()
    worker.tick(PULL_FIRST)
    return {record.key for record in worker.said[0] if type(record) is peer.Pull}


def create_watchdog():
    job = Mock(one_hop={}, notes={})
    return watchdog.Watchdog(5.0, Mock(), Mock(plan=None), Mock(has_failover=False), job)


def test_stalled_rounds_are_asked_about_in_turn_and_the_oldest_at_once():
    worker, _ = wait_for(3000)
    pulls = [list_pulls(worker) for _ in range(30)]
    assert max(map(len, pulls)) <= 320
    assert 0 in pulls[0] | pulls[1]
    assert set().union(*pulls) == set(range(3000))
    worker.step(events.Departed(frozenset({1}), 0))
    assert len(list_pulls(worker)) == 3000


def test_a_new_tensor_does_not_revisit_the_pending_ones():
    worker, _ = wait_for(100)
    operations = worker.core.operations
    operations.stream = Mock(wraps=operations.stream)
    worker.feed(events.Extend(100, (spec("new"),)))
    assert operations.stream.call_count == 0


def test_a_backlog_warns_like_one_wait(monkeypatch):
    monkeypatch.setattr(watchdog, "log", log := Mock())
    (worker, ops), dog = wait_for(200, gap=0.5), create_watchdog()
    for op in ops:
        dog.check_stalls(worker.core, op.since + 6)
        worker.core.operations.complete(op)
    assert log.warning.call_count == 3  # at once, 5 s later, and after another 30 s
    worker.now += 6
    op = worker.submit(2, None)
    dog.check_stalls(worker.core, op.since)
    dog.check_stalls(worker.core, op.since + 5)
    assert log.warning.call_count == 4


def test_a_long_queue_warns_only_if_it_stands_still(monkeypatch):
    monkeypatch.setattr(watchdog, "log", log := Mock())
    (worker, ops), dog = wait_for(1100), create_watchdog()
    for op in ops[:10]:
        worker.core.operations.complete(op)
        dog.check_stalls(worker.core, worker.now + 9)
    assert not log.warning.called
    dog.check_stalls(worker.core, worker.now + 9)
    assert "'t10' version 1 and 1089 more" in log.warning.call_args.args[1]


def test_timeouts_of_many_operations_are_checked_less_often():
    (worker, ops), dog = wait_for(4096), create_watchdog()
    ops[0].handle, ops[-1].handle = Mock(), Mock()
    for _ in range(10):
        dog.check_stalls(worker.core, worker.now)
    assert [op.handle.overdue.call_count for op in (ops[0], ops[-1])] == [10, 2]


def test_a_growing_reservation_checks_a_bounded_number_of_sums():
    client, handle = Mock(enter=lambda *_: [None]), Mock()
    pool, handle.done.return_value = MemoryReservation(client, "pool"), False
    for key in range(1000):
        pool.track(spec(f"t{key}"), handle)
    pool.enter(spec("new"))
    assert handle.done.call_count == 128
    assert client.session.register.call_args.args[2] == ("pool", 1001 * 16)
    handle.done.return_value = True
    pool.enter(spec("large", 1001 * 4))
    assert client.session.register.call_count == 1


def test_an_error_shortens_the_name_of_a_table():
    with pytest.raises(ValueError, match=r"1 to 128 bytes, got 'n{299}$"):
        HostedTable(Mock(), "n" * 2**20, 4, 4)


def test_collection_is_deferred_for_many_tensors_and_restored():
    with defer_collection(MANY_TENSORS - 1):
        assert gc.isenabled()
    with defer_collection(MANY_TENSORS):
        with defer_collection(MANY_TENSORS):
            pass
        assert not gc.isenabled()
    with pytest.raises(KeyError), defer_collection(MANY_TENSORS):
        raise KeyError
    assert gc.isenabled()
