"""Core: events in, actions and records out; what the rules' scenarios do not cover."""

from __future__ import annotations

import weakref
from typing import Any

import numpy as np
import pytest

from gradsum.errors import GradsumError, MismatchError, ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.condensing import open_body
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.protocol import events as working
from gradsum.worker.protocol.sender import PULL_FIRST
from tests.sim.build import WINDOW, OneWorker, array, plan, release, spec, values
from tests.sim.oracle import Box

PACK = Policy(pack="opt0")
BROADCAST = Policy("broadcast", 1)


def got(op: Any) -> list[float]:
    assert isinstance(op.sink, Box)
    found: list[float] = op.sink.values.tolist()
    return found


def test_a_push_says_everything_that_a_server_checks() -> None:
    worker = OneWorker(spec("a"), spec("b", wire="float64"), servers=2, epoch=3)
    worker.submit(1, array(1, 2, 3, 4, wire="float64"), key=1, priority=-7)
    h = worker.sent[0].header
    assert (h.kind, h.epoch, h.key, h.slice, h.version) == (data.PUSH, 3, 1, 0, 1)
    assert (h.length, h.members, h.present, h.priority, h.encoding) == (32, 0, 1, -7, 1)
    assert worker.sent[0].grant == (0, WINDOW, WINDOW)


def test_a_push_says_that_the_mean_will_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Box, "average", True)
    worker = OneWorker()
    worker.submit(1, array(1, 2, 3, 4))
    assert worker.sent[0].header.members == 1


def test_payloads_are_views_of_the_callers_memory() -> None:
    worker = OneWorker()
    source = array(1, 2, 3, 4)
    worker.submit(1, source)
    source[:4] = array(9)
    payload = worker.sent[0].payload
    assert payload is not None
    assert values(payload) == [9, 2, 3, 4]


def test_slices_go_to_their_servers_and_come_back_in_any_order() -> None:
    worker = OneWorker(spec(elements=600), servers=2)
    numbers = np.arange(600, dtype="float32")
    op = worker.submit(1, bytearray(numbers.tobytes()))
    assert [(s.peer, s.header.slice, s.header.length) for s in worker.sent] == [
        (0, 0, 1024),
        (1, 1, 1024),
        (0, 2, 352),
    ]
    doubled = (2 * numbers).tobytes()
    for index, server in ((2, 0), (0, 0), (1, 1)):
        assert not worker.done
        worker.sum(1, doubled[index * 1024 : (index + 1) * 1024], index=index, server=server)
    assert worker.done == [op]
    assert got(op) == (2 * numbers).tolist()


def test_a_packed_round_is_scattered_over_slices_and_tensors() -> None:
    specs = [spec(name, size, policy=PACK) for name, size in (("a", 3), ("b", 5), ("c", 2))]
    worker = OneWorker(*specs, slice_bytes=16, pack_bytes=64, packing=(2, 0, 1), packed=3)
    ops = [worker.submit(1, array(*[key] * size), key=key) for key, size in ((0, 3), (1, 5))]
    ops.append(worker.submit(1, None, key=2))
    assert [s.header.length for s in worker.sent] == [16, 16, 8]
    assert {s.header.mask for s in worker.sent} == {b"\x06"}  # places in the buffer: c, a, b
    total = array(0, 0, *range(1, 9))
    for index in (1, 0, 2):
        worker.sum(1, total[index * 16 : index * 16 + 16], key=2, index=index, mask=b"\x06")
    assert [op.outcome for op in ops] == [(True, 2), (True, 2), (False, 2)]
    assert (got(ops[0]), got(ops[1])) == ([1, 2, 3], [4, 5, 6, 7, 8])
    assert np.isnan(got(ops[2])).all()


def test_the_exponent_reaches_the_sink() -> None:
    worker = OneWorker(spec(wire="float16"))
    op = worker.submit(1, array(1, 1, 1, 1, wire="float16"))
    worker.sum(1, array(1, 2, 3, 4, wire="float16"), exponent=3)
    assert got(op) == [8, 16, 24, 32]


def test_a_long_wait_names_the_ranks_that_are_missing() -> None:
    worker = OneWorker()
    op = worker.submit(1, array(1, 2, 3, 4))
    op.missing = (1, 3)
    operations = worker.core.operations
    assert operations.longest_wait(op.since + 0.5) is None, "a part of an ordinary step"
    assert operations.longest_wait(op.since + 2.5) == (2.5, "t", (1, 3))


@pytest.mark.parametrize("payload", [None, b""], ids=["no frame", "an empty frame"])
def test_an_empty_tensor_is_present_with_or_without_a_frame(payload: bytes | None) -> None:
    worker = OneWorker(spec(elements=0))
    op = worker.submit(1, bytearray())
    assert worker.sent[0].header.kind == data.PUSH
    worker.sum(1, payload, present=2)
    assert op.outcome == (True, 2)


def test_a_sum_before_the_grant_ends_the_push() -> None:
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    worker.sum(1, array(2, 2, 2, 2))
    worker.acknowledge(worker.sent[0])
    worker.tell(0, release(0, 0, 1))
    worker.tick(5.0)
    assert len(worker.sent) == 1
    assert not worker.heard(peer.Pull)


def test_a_second_copy_of_a_sum_is_ignored() -> None:
    worker = OneWorker()
    op = worker.submit(1, array(1, 1, 1, 1))
    worker.sum(1, array(2, 2, 2, 2))
    worker.sum(1, array(7, 7, 7, 7))
    assert worker.done == [op]
    assert got(op) == [2, 2, 2, 2]


def test_a_sum_of_the_wrong_length_is_a_protocol_error() -> None:
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    with pytest.raises(ProtocolError, match="expected 16 bytes"):
        worker.sum(1, array(2, 2))


def test_a_reader_waits_pulls_and_acknowledges_at_once() -> None:
    worker = OneWorker(spec(policy=BROADCAST))
    op = worker.submit(1, None)
    assert not worker.sent
    worker.tick(PULL_FIRST + 0.05)
    assert worker.heard(peer.Pull) == [peer.Pull(0, 0, 1)]
    worker.sum(1, array(5, 6, 7, 8), present=1, members=1)
    assert op.outcome == (True, 1)
    assert got(op) == [5, 6, 7, 8]
    assert worker.heard(peer.Release) == [release(0, 0, 1)]


def test_a_broadcast_that_comes_before_its_reader_is_there_is_not_asked_for_again() -> None:
    worker = OneWorker(spec(elements=300, policy=BROADCAST))
    numbers = np.arange(300, dtype="float32")
    worker.sum(1, numbers.tobytes()[1024:], index=1, present=1, members=1)
    worker.sum(1, numbers.tobytes()[:1024], index=0, present=1, members=1)
    op = worker.submit(1, None)
    assert worker.done == [op]
    assert got(op) == numbers.tolist()
    worker.sum(2, numbers.tobytes()[:1024], index=0, present=1, members=1)  # only a part
    worker.submit(2, None)
    assert worker.done == [op]


def test_the_writer_of_a_broadcast_never_asks_for_it():
    """A relay whose root is lost would be told "gone" while its push is on the way."""
    worker = OneWorker(spec(policy=BROADCAST), rank=1)
    worker.submit(1, bytearray(16), sink=False)
    worker.tick(2.0)
    assert len(worker.sent) == 1 and not worker.heard(peer.Pull)


def test_a_broadcast_that_arrives_after_it_has_failed_is_released():
    worker = OneWorker(spec(policy=BROADCAST))
    worker.submit(1, None)
    worker.tell(0, peer.Nack(0, 0, 1, "gone"))
    worker.sum(1, bytes(16), present=1, members=1)
    assert len(worker.failed) == 1 and not worker.done
    assert worker.heard(peer.Release) == [release(0, 0, 1)]


def test_a_root_is_done_when_every_slice_is_stored() -> None:
    worker = OneWorker(spec(elements=300, policy=BROADCAST), rank=1)
    op = worker.submit(1, bytearray(1200), sink=False)
    worker.tell(0, peer.Stored(0, 1, 1))
    assert not worker.done
    worker.tell(0, peer.Stored(0, 0, 1))
    assert worker.done == [op]
    assert op.outcome == (True, 1)
    assert not worker.core.operations.idle()
    worker.tell(0, release(0, 0, 1), release(0, 1, 1))
    assert worker.core.operations.idle()
    assert worker.core.operations.submitted() == {0: 1}


def test_stable_before_stored_is_as_good() -> None:
    worker = OneWorker(spec(policy=BROADCAST), rank=1)
    op = worker.submit(1, array(1, 1, 1, 1), sink=False)
    worker.tell(0, release(0, 0, 1))
    worker.tell(0, peer.Stored(0, 0, 1))
    assert worker.done == [op]
    assert worker.core.is_drained()


def test_urgent_slices_leave_first_when_credit_comes() -> None:
    worker = OneWorker(*(spec(f"t{i}") for i in range(3)), credit=0)
    for key, priority in ((0, 3), (1, -1), (2, 0)):
        worker.submit(1, array(1, 1, 1, 1), key=key, priority=priority)
    worker.tell(0, peer.Credit(0, 10_000, 10_000))
    assert [s.header.key for s in worker.sent] == [1, 2, 0]


def test_a_push_has_no_timer() -> None:
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    worker.tick(60.0)
    assert (len(worker.sent), worker.core.counters["resends"]) == (1, 0)


def test_a_refused_push_fails_its_operations_and_the_next_ones() -> None:
    worker = OneWorker()
    op = worker.submit(1, array(1, 1, 1, 1))
    behind = worker.submit(2, array(1, 1, 1, 1))
    worker.tell(0, peer.Nack(0, 0, 1, "gap"))
    assert [f.op for f in worker.failed] == [op, behind]
    assert isinstance(worker.failed[0].error, ProtocolError)
    assert "server 0 refused tensor 't' version 1: a version was skipped" in str(
        worker.failed[0].error
    )
    late = worker.submit(3, array(1, 1, 1, 1))
    assert [f.op for f in worker.failed] == [op, behind, late]
    assert worker.core.operations.waiting() == []


def test_a_tensor_can_be_failed_by_name() -> None:
    worker = OneWorker(spec("a"), spec("b"))
    worker.submit(1, array(1, 1, 1, 1), key=0)
    other = worker.submit(1, array(1, 1, 1, 1), key=1)
    error: GradsumError = MismatchError("shapes differ")
    worker.step(working.FailTensor("a", error))
    assert [(f.op.name, f.error) for f in worker.failed] == [("a", error)]
    assert worker.core.operations.waiting() == [other]


def test_missing_ranks_are_recorded_for_warnings() -> None:
    worker = OneWorker(workers=4)
    op = worker.submit(1, array(1, 1, 1, 1))
    worker.acknowledge(worker.sent[0])
    worker.tell(0, peer.Open(0, 0, 1, (2, 3)))
    assert op.missing == (2, 3)


def test_waiting_lists_the_oldest_first() -> None:
    worker = OneWorker(spec("a"), spec("b"))
    old = worker.submit(1, array(1, 1, 1, 1), key=1)
    worker.tick(0.5)
    new = worker.submit(1, array(1, 1, 1, 1), key=0)
    assert worker.core.operations.waiting() == [old, new]


def test_an_operation_for_an_unknown_key_waits_for_the_table() -> None:
    worker = OneWorker()
    worker.core.operations._ops.clear()
    op = OneWorker(spec("a"), spec("b")).submit(1, array(1, 1, 1, 1), key=1)
    worker.step(working.Submit(op))
    assert not worker.sent
    worker.step(working.Extend(4, ()))
    assert worker.other == [working.FetchPlan(1)]
    worker.step(working.Extend(1, (spec("b"),)))
    assert [s.header.key for s in worker.sent] == [1]


def test_a_new_plan_pushes_what_is_open_again() -> None:
    worker = OneWorker(spec(elements=600))
    worker.submit(1, bytearray(2400))
    worker.clear()
    worker.step(working.Adopt(plan(epoch=2, fence=1, slice_bytes=4096)))
    assert [(s.header.epoch, s.header.length) for s in worker.sent] == [(2, 2400)]


def test_a_release_rides_on_the_next_push() -> None:
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    worker.sum(1, array(2, 2, 2, 2))
    worker.submit(2, array(1, 1, 1, 1))
    assert worker.sent[1].releases == release(0, 0, 1).entries
    assert worker.released() == [(0, 0, 1)]


def test_each_slice_of_a_new_sum_takes_the_place_of_the_one_before() -> None:
    """Only then does the allocator have its memory for the next one that comes."""
    worker = OneWorker(spec(elements=512), servers=1)
    payloads = {}
    for version in (1, 2):
        worker.submit(version, bytearray(2048))
        for index in (1, 0):
            payload = np.full(1024, version, np.uint8)
            payloads[version, index] = weakref.ref(payload)
            worker.sum(version, payload.data, index=index)
            del payload
            alive = {place for place, seen in payloads.items() if seen() is not None}
            assert len(alive) == (2 if len(payloads) > 1 else 1)
    assert alive == {(2, 0), (2, 1)}


def test_the_sum_of_the_last_round_is_released_when_stable() -> None:
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    worker.sum(1, array(2, 2, 2, 2))
    kept = worker.core.operations.streams[0].last
    assert kept is not None
    assert [bytes(f.sum[1] or b"") for f in kept.flights if f.sum] == [bytes(array(2, 2, 2, 2))]
    worker.tell(0, release(0, 0, 1))
    assert worker.core.operations.streams[0].last is None
    assert not any(flight.sum for flight in kept.flights)


def test_a_new_connection_repeats_acknowledged_pushes_that_lack_their_sums() -> None:
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    worker.acknowledge(worker.sent[0])
    worker.connect()
    assert (len(worker.sent), worker.core.counters["resends"]) == (2, 1)


def test_e7_a_rank_that_is_held_at_a_fence_is_not_idle() -> None:
    worker = OneWorker()
    worker.step(working.Pause())
    idle = worker.core.operations.idle
    assert not idle(), "join waits for GO: its ABSENT would complete rounds beyond"
    worker.step(working.Resume())
    assert worker.core.operations.idle()


def test_a_push_leaves_without_its_zeros() -> None:
    """Credit is for the whole payloads, which need room where they arrive."""
    worker = OneWorker(spec(elements=4096), slice_bytes=8192)
    payload = array(*[0] * 2048, *range(64), *[0] * 1984)
    worker.submit(1, payload)
    assert [bytes(open_body(memoryview(sent.condensed), 8192)) for sent in worker.sent] == [
        bytes(payload[:8192]),
        bytes(payload[8192:]),
    ]
    assert worker.core.links.by_peer[0].lane.sent == 2 * 8448
    worker.core.transmit(0.0)  # the next turn knows the sizes
    assert worker.core.counters["pushed"] == 4 + 264
    assert [sent.header.length for sent in worker.sent] == [8192, 8192]


def test_a_push_in_shared_memory_keeps_its_zeros() -> None:
    worker = OneWorker(spec(elements=2048), slice_bytes=8192)
    worker.connect(local=True)
    worker.submit(1, bytearray(8192))
    assert [sent.condensed for sent in worker.sent] == [None]
