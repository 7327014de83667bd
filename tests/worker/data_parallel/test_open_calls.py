"""What a group's record of open calls holds, and for how long. NCCL and its stream are mocks."""

import weakref
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from gradsum.worker.calls.entry import Sum
from gradsum.worker.data_parallel.backend import stalls
from gradsum.worker.data_parallel.backend.open_calls import OpenCall, OpenCalls
from gradsum.worker.data_parallel.backend.work import HandledWork
from gradsum.worker.protocol.handle import Handle
from tests.support.polling import until

RANKS = (4, 5, 6, 7)
DEVICE = torch.device("cpu")  # stands for a GPU
TIMEOUT = timedelta(seconds=60)


class OpenWork(dist.Work):
    def wait(self, timeout=None):
        return True

    def is_completed(self):
        return False


NCCL = SimpleNamespace(
    broadcast=OpenWork, blocking=lambda: None, recv=lambda *args: None, end=OpenWork
)


@pytest.fixture
def calls():
    return OpenCalls(RANKS, 0, watches_losses=True)


@pytest.fixture(autouse=True)
def stream(monkeypatch):
    stream = Mock()
    stream.record_event.side_effect = lambda: SimpleNamespace(query=lambda: False)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: stream)
    return stream


def start_ordered(calls, method="broadcast"):
    """Return a call of NCCL, and a weak reference to its tensor."""
    tensor = torch.ones(3)
    call = OpenCall(method, calls.peers, DEVICE)
    call.number = len(calls.list_ordered())
    call.set_tensors([tensor])
    call.set_work(calls.forward(call, NCCL, method), is_nccl=True)
    calls.add_ordered(call)
    return call, weakref.ref(tensor)


def test_a_dropped_sum_is_held_until_a_barrier_has_written_it(calls):
    memory = torch.zeros(2)
    handle = Handle(Mock(), 60.0)
    sums = [Sum(memory[:], Mock(finish=lambda: memory.add_(3)), handle)]
    tensor = weakref.ref(sums[0].tensor)
    calls.add_sums(OpenCall("all_reduce", calls.peers, None), sums, TIMEOUT, 60.0)
    del sums
    assert [number for number, _, _ in calls.list_sums()] == [1]
    handle.finish(None)
    calls.wait_for_sums(lambda call: call.is_bucket)
    assert memory.tolist() == [0, 0] and tensor() is not None
    calls.wait_for_sums(lambda call: True)
    assert memory.tolist() == [3, 3] and tensor() is None


@pytest.mark.parametrize("method", ["broadcast", "blocking"])
def test_one_event_replaces_the_work_for_all_readers(calls, stream, method):
    call, tensor = start_ordered(calls, method)
    assert (tensor() is None) == (method == "blocking")
    call.record_end()
    assert tensor() is None and stream.record_event.call_count == 1
    assert calls.list_forwarded() == [call] and not call.has_succeeded()
    call.end.completed = True
    assert calls.list_forwarded() == [] and call.has_succeeded()


def test_the_wait_of_a_later_call_keeps_nccls_tensors(calls):
    call, tensor = start_ordered(calls)
    call.wait()
    assert call.weak_work() is None and tensor() is not None
    calls.forget_ordered(call)
    assert tensor() is None and calls.list_forwarded() == [call]


def test_an_old_work_that_is_dropped_late_does_not_hide_a_stuck_call(calls):
    old, _ = start_ordered(calls)
    work = old.work
    old.record_end()
    old.end.completed = True
    stuck, _ = start_ordered(calls, "blocking")
    del work
    assert calls.list_forwarded() == [stuck]


def test_the_calls_end_with_their_group():
    tensor = start_ordered(OpenCalls(RANKS, 0, watches_losses=True))[1]
    assert tensor() is None


def test_a_call_without_readers_leaves_nothing(stream):
    calls = OpenCalls(RANKS, 0)
    work = weakref.ref(calls.forward(OpenCall("", calls.peers, DEVICE), NCCL, "broadcast"))
    assert work() is None and not calls.list_forwarded() and not stream.record_event.called


def test_a_batch_is_one_call_that_needs_all_of_its_peers(calls):
    calls.begin_batch()
    for peer in 1, 3:
        calls.forward(OpenCall("recv", calls.peers, DEVICE), NCCL, "recv", [], peer, 0)
    assert calls.list_forwarded() == []
    call, _ = calls.end_batch()
    calls.forward(call, NCCL, "end")
    assert [(each.method, each.peers) for each in calls.list_forwarded()] == [("recv", {5, 7})]


def test_a_batch_with_carried_calls_ends_after_them(calls):
    call = OpenCall("batch", calls.peers, DEVICE)
    calls.forward(call, NCCL, "blocking")
    call.end.completed = True  # NCCL's part
    call.set_work(HandledWork(), is_nccl=True)
    assert not call.has_succeeded()


def test_a_carried_call_waits_once_for_nccls_last_work(calls):
    works = [Mock(), Mock(), Mock()]
    for work in works[0], works[1], None:
        calls.set_last_nccl(work)
    calls.begin_batch()
    calls.set_last_nccl(works[2])  # only the Work of the whole batch may be awaited
    assert calls.end_batch()[1].has_nccl_collective
    calls.wait_for_nccl()
    calls.wait_for_nccl()
    assert [work.wait.call_count for work in works] == [0, 1, 0]


@pytest.mark.parametrize("state", ["open", "alone", "closing"])
def test_a_long_wait_warns_once_while_it_lasts(monkeypatch, state):
    monkeypatch.setattr(stalls, "log", log := Mock())
    monkeypatch.setattr(stalls, "INTERVAL", 0.01)
    session = Mock(settings=Mock(stall_warning=0.01))
    calls = OpenCalls(RANKS[:1] if state == "alone" else RANKS, 0)
    monitor = stalls.StallMonitor(session, None, calls, Mock(timeout=TIMEOUT), False)
    if state == "closing":
        monitor.stop_comparing()
    with monitor.watch_wait("an earlier sum"):
        until(lambda: log.warning.called, 60)
    monitor.stop()
    assert log.warning.call_count == 1 and "an earlier sum" in log.warning.call_args.args
