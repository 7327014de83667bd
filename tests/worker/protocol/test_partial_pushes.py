"""The slices of a tensor are pushed as its bytes reach the host, and none of them earlier."""

from types import SimpleNamespace

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.network.server_io import StagedOps
from gradsum.worker.protocol import events as working
from gradsum.worker.protocol.transfers import Op
from tests.sim.build import OneWorker, array, plan, spec, values
from tests.sim.oracle import Box

SLICE = 8  # bytes, or two elements


def submit(worker, version=1):
    """Submit 0, 1, 2, ..., of which no byte is on the host yet."""
    one = worker.core.table[0]
    source = memoryview(array(*range(one.elements)))
    op = Op(0, one.name, version, source, Box(one), 0, ready=SimpleNamespace())
    worker.step(working.Submit(op))
    return op


def take_pushes(worker):
    numbers = sorted(frame.header.slice for frame in worker.sent)
    worker.sent.clear()
    return numbers


@pytest.fixture
def worker():
    return OneWorker(spec(elements=8), slice_bytes=SLICE)


def test_a_slice_is_pushed_once_its_last_byte_has_arrived(worker):
    op = submit(worker)
    for nbytes, numbers in ((7, []), (12, [0]), (15, []), (24, [1, 2]), (None, [3])):
        worker.step(working.Staged(op, nbytes))
        assert [values(frame.payload) for frame in worker.sent] == [
            [2 * n, 2 * n + 1] for n in numbers
        ]
        for number in take_pushes(worker):
            assert not worker.done
            worker.sum(1, array(number, -number), index=number)
    assert worker.done == [op]
    assert op.sink.values.tolist() == [0, 0, 1, -1, 2, -2, 3, -3]


@pytest.mark.parametrize(
    ("disturb", "again"),
    [
        (lambda worker: worker.connect(), [0, 1]),
        (lambda worker: worker.tell(0, peer.Resend(0, 2, 1)), []),
        (lambda worker: worker.tell(0, peer.Open(0, 2, 1, (0,))), []),
        (lambda worker: worker.step(working.Adopt(plan(epoch=2, slice_bytes=SLICE))), [0, 1]),
    ],
    ids=["reconnection", "request", "wait of a server", "new plan"],
)
def test_no_recovery_sends_a_slice_that_is_still_on_the_device(worker, disturb, again):
    op = submit(worker)
    worker.step(working.Staged(op, 2 * SLICE))
    assert take_pushes(worker) == [0, 1]
    disturb(worker)
    assert take_pushes(worker) == again
    worker.step(working.Staged(op))
    assert take_pushes(worker) == [2, 3]


def test_a_plan_with_other_slices_starts_again_with_the_bytes_that_have_arrived(worker):
    op = submit(worker)
    worker.step(working.Staged(op, 3 * SLICE))
    worker.clear()
    worker.step(working.Adopt(plan(epoch=2, fence=1, slice_bytes=2 * SLICE)))
    assert [values(frame.payload) for frame in worker.sent] == [[0, 1, 2, 3]]
    worker.step(working.Staged(op))
    assert [values(frame.payload) for frame in worker.sent[1:]] == [[4, 5, 6, 7]]


def test_the_slices_of_a_lost_server_move_but_wait_for_their_bytes():
    worker = OneWorker(spec(elements=8), servers=2, slice_bytes=SLICE)
    op = submit(worker)
    worker.step(working.Staged(op, 2 * SLICE))
    assert {frame.peer for frame in worker.sent} == {0, 1}
    worker.clear()
    worker.step(working.Adopt(plan(2, 2, epoch=2, slice_bytes=SLICE, lost=((1, 1, 2),))))
    assert take_pushes(worker) == [0, 1]
    worker.step(working.Staged(op))
    assert [(frame.peer, frame.header.slice) for frame in worker.sent] == [(0, 2), (0, 3)]


def test_the_copy_of_a_later_version_releases_no_slice_of_an_earlier_one(worker):
    first, second = submit(worker), submit(worker, 2)
    worker.step(working.Staged(first, SLICE))
    worker.step(working.Staged(second, 3 * SLICE))
    assert take_pushes(worker) == [0]
    worker.step(working.Staged(first))
    worker.clear()
    for number in range(4):
        worker.sum(1, array(0, 0), index=number)
    assert {frame.header.version for frame in worker.sent} == {2}
    assert take_pushes(worker) == [0, 1, 2]


def test_a_fence_holds_back_the_first_portions_too(worker):
    worker.step(working.Pause())
    worker.step(working.Staged(submit(worker), SLICE))
    assert not worker.sent
    worker.step(working.Resume())
    assert take_pushes(worker) == [0]


def test_a_refused_round_sends_no_further_slice(worker):
    op = submit(worker)
    worker.step(working.Staged(op, SLICE))
    worker.tell(0, peer.Nack(0, 0, 1, "gap"))
    worker.step(working.Staged(op))
    assert take_pushes(worker) == [0]
    assert [failure.op for failure in worker.failed] == [op]


def test_a_packed_buffer_waits_for_the_whole_of_each_tensor():
    specs = [spec(name, 4, policy=Policy(pack="opt0")) for name in "ab"]
    worker = OneWorker(*specs, pack_bytes=1000, packing=(0, 1), packed=2)
    op = submit(worker)
    worker.submit(1, array(4, 5, 6, 7), key=1)
    worker.step(working.Staged(op, 8))
    assert not worker.sent
    worker.step(working.Staged(op))
    assert [values(frame.payload) for frame in worker.sent] == [list(range(8))]


def test_the_sum_of_a_slice_that_is_still_on_the_device_is_refused(worker):
    op = submit(worker)
    worker.step(working.Staged(op, SLICE))
    with pytest.raises(ProtocolError, match="a slice that this rank has not pushed"):
        worker.sum(1, array(9, 9), index=1)
    assert 9 not in op.sink.values


def test_only_the_first_copy_of_a_stream_is_asked_and_only_progress_is_reported():
    staged, stream = StagedOps(), object()
    counts = [lambda: 16, lambda: pytest.fail("an earlier copy of its stream is unfinished")]
    first, second = (
        SimpleNamespace(staged=0, ready=SimpleNamespace(stream=stream, count_ready=count))
        for count in counts
    )
    for op in (first, second, SimpleNamespace(ready=SimpleNamespace())):
        staged.add(op)
    assert staged.list_advances() == [working.Staged(first, 16)]
    first.staged = 16
    assert staged.list_advances() == []
