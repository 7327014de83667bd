"""Batches, bursts and distance: how long messages may wait, and how much may be in flight."""

import pytest

from gradsum.proto.data import SUM, Header
from gradsum.scheduler.transfer.bandwidth import LATENCY_GAIN, QUEUE_DELAY, Uplink
from gradsum.scheduler.transfer.batching import CONTENDED_FACTOR, MIXED_SECONDS, NO_BATCH, Batcher
from gradsum.scheduler.transfer.transfer_queue import BURSTS_IN_FLIGHT, TransferQueue

SLICE = 1_000
LONGEST = 0.008


def plan_batches(slices, pace, credit=1 << 30, key=0, batcher=None):
    """Return the seconds of the batch after each slice of a round."""
    batcher, waits = batcher or Batcher(LONGEST), []
    for index in range(slices):
        header, now = Header(SUM, 1, key, index, 1, 7, 0, 0, SLICE, 1, 1, b""), 5 + index * pace
        batch = batcher.plan(header, slices, index * SLICE, credit, now)
        assert batch is NO_BATCH or batch.priority == 7
        waits.append(max(batch.end - now, 0))
    return waits


def test_only_the_middle_of_a_large_tensor_is_batched():
    waits = plan_batches(100, 0.001)
    assert waits[0] == waits[-1] == 0
    assert waits[1] < waits[4] < waits[50] == pytest.approx(LONGEST)
    assert all(wait <= (99 - index) * 0.001 / 2 + 1e-9 for index, wait in enumerate(waits))


def test_small_tensors_are_never_batched():
    batcher = Batcher(LONGEST)
    plan_batches(100, 0.001, batcher=batcher)
    assert plan_batches(1, 0.001, key=1, batcher=batcher) == [0]
    assert plan_batches(2, 0.001, key=2, batcher=batcher) == [0, 0]


def test_batches_are_short_while_priorities_differ_and_long_beside_a_busy_thread():
    mixed, contended = Batcher(LONGEST), Batcher(LONGEST)
    mixed.mixed_at = 0.0
    contended.record_turn(0.005, is_awaited=False)
    assert max(plan_batches(100, 0.001, batcher=mixed)) == pytest.approx(MIXED_SECONDS)
    longest = max(plan_batches(100, 0.001, batcher=contended))
    assert longest == pytest.approx(CONTENDED_FACTOR * LONGEST)
    contended.record_turn(0.005, is_awaited=True)
    assert max(plan_batches(100, 0.001, key=1, batcher=contended)) == pytest.approx(LONGEST)


def test_a_batch_does_not_use_up_the_senders_credit():
    assert max(plan_batches(100, 0.001, credit=2 * SLICE)) == pytest.approx(0.001)


def send_all(queue):
    sent = 0
    for lane, priority, _ in queue.departures():
        queue.charge(lane, priority, SLICE)
        sent += 1
    return sent


def test_a_lane_whose_acknowledgments_come_in_bursts_gets_more_in_flight_for_a_while():
    queue = TransferQueue()
    lane, queue.bound = queue.open(0, 1 << 30), 4 * SLICE
    for item in range(1000):
        queue.push(0, 0, item)

    def acknowledge(frames):
        queue.grant(lane, lane.seen + frames * SLICE, 1 << 30, 1 << 30)
        queue.measure_bursts()
        send_all(queue)
        return len(lane.frames)

    assert send_all(queue) == 4
    assert acknowledge(1) == 4
    assert acknowledge(4) == 3 * BURSTS_IN_FLIGHT
    assert acknowledge(6) == 5 * BURSTS_IN_FLIGHT
    assert [acknowledge(1) for _ in range(30)][-1] == 4


def test_a_rate_that_the_limit_has_caused_does_not_confirm_the_limit():
    """On a long link, each round trip carries what may be in flight."""
    uplink, trip, link, now = Uplink(), 0.1, 1e9, 0.0
    uplink.latency = trip
    uplink.departed(now)
    for _ in range(40):
        now += trip
        uplink.arrived(int(min(uplink.bound or 1 << 20, link * trip)), 1, now)
    assert uplink.rate == pytest.approx(link)
    assert uplink.bound == pytest.approx(link * (QUEUE_DELAY + LATENCY_GAIN * trip))


def test_a_sender_that_waits_for_a_slower_one_knows_it():
    queue = TransferQueue()
    lane = queue.open(0)
    queue.grant(lane, 0, 2 * SLICE, 4 * SLICE)
    for item in range(9):
        queue.push(0, 0, item)
    assert send_all(queue) == 2 and queue.is_held
    queue.grant(lane, 0, 4 * SLICE, 4 * SLICE)
    assert send_all(queue) == 2 and not queue.is_held
