"""F7: each sum releases the next push. The window's size, its exceptions, and batches."""

import math

import pytest

from gradsum.proto import peer
from gradsum.proto.data import GIVEN, PUSH, Frame, Header
from gradsum.scheduler.transfer.batching import BATCH_FRAMES, BATCH_SECONDS, CONTENDED_TURNS
from gradsum.scheduler.transfer.credit import FRAME_COST, MEMORY_SHARE, Bounds
from gradsum.scheduler.transfer.flow_control import RELEASE_DELAY, Links
from gradsum.scheduler.transfer.queue_presets import DEFAULT_SCHEDULE, SCHEDULES
from gradsum.scheduler.transfer.window import OVERDUE, compute_window

SLICE = 256 << 10
CREDIT = 1 << 30
BROADCAST = 99  # the key of pushes that get no sum


def build(server, name):
    header = Header(PUSH, 1, *name, 1, 0, 2, 0, SLICE, 1, 1, b"")
    return Frame(server, header, None, awaits_sum=name[0] != BROADCAST)


class Worker:
    """The links to four servers, of which slice i goes to server i mod 4."""

    def __init__(self, local=False, credit=None, rate=1e5, schedule=DEFAULT_SCHEDULE):
        self.links, self.now = Links(build, Bounds(credit), schedule, is_server=False), 1.0
        self.links.uplink.rate = rate
        self.links.resize(SLICE)
        for server in range(4):
            self.links.restart(server, connected=True, local=local)
            self.links.apply_grant(server, (0, CREDIT, CREDIT))
        self.flush()

    def flush(self):
        frames = self.links.transmit(self.now)
        self.records = self.links.drain(self.now)
        return [frame.header[2:4] for frame in frames]

    def submit(self, key, slices, priority=0):
        for index in range(slices):
            self.links.queue.push(index % 4, priority, (key, index))
        return self.flush()

    def acknowledge(self):
        for server, lane in self.links.queue.lanes.items():
            self.links.apply_grant(server, (lane.sent, CREDIT, CREDIT))

    def answer(self, key, index, expected=0):
        self.acknowledge()
        self.links.receive(build(index % 4, (key, index)), self.now)
        self.links.expect_frames(expected)
        return self.flush()


def test_a_sum_releases_the_next_push_but_an_arrival_does_not():
    worker = Worker()
    assert worker.submit(0, 100) == [(0, index) for index in range(8)]
    worker.acknowledge()
    assert worker.flush() == []
    for index in range(92):
        assert (worker.answer(0, index), worker.records) == ([(0, index + 8)], {})


def test_a_slow_server_takes_twice_its_share_and_does_not_stop_the_others():
    worker = Worker()
    sent = worker.submit(0, 100)
    for key, index in sent:
        sent += worker.answer(key, index) if index % 4 and index < 80 else []
    assert [index for _, index in sent if not index % 4] == [0, 4, 8, 12]
    assert (0, 79) in sent


def test_a_server_with_a_small_share_may_have_two_pushes():
    worker = Worker()
    worker.links.set_shares({0: 0.01})
    assert [index for _, index in worker.submit(0, 100) if not index % 4] == [0, 4]


def test_urgent_and_requested_slices_pass_a_full_window():
    worker = Worker()
    worker.submit(0, 100, priority=-1)
    assert worker.submit(1, 1, priority=-1) == []
    assert worker.submit(2, 100, priority=-2) == [(2, index) for index in range(4)]
    worker.links.queue.expedite(0, -1, (0, 40))
    assert worker.flush() == [(0, 40)]


def test_an_overdue_window_opens_although_other_sums_overtake_it():
    worker = Worker()
    worker.submit(0, 20)
    due = worker.links.due
    assert due == pytest.approx(1 + OVERDUE + 8 * SLICE / 1e5, abs=0.01)
    worker.now = due - 0.001
    for name in worker.submit(1, 4, priority=-1):
        assert worker.answer(*name) == []
    worker.now = due
    assert len(worker.flush()) == 12
    for index in range(4):  # the late rank has begun, and must catch up first
        worker.answer(0, index)
    assert worker.submit(2, 4) == []


def test_a_broadcast_counts_until_it_has_arrived():
    worker = Worker()
    assert (len(worker.submit(BROADCAST, 100)), worker.links.due) == (8, math.inf)
    worker.acknowledge()
    assert len(worker.flush()) == 8


def test_shared_memory_has_no_window_and_no_batch():
    worker = Worker(local=True)
    assert len(worker.submit(0, 100)) == 100
    worker.answer(0, 0, expected=99)
    assert worker.links.batch.frames == 0


@pytest.mark.parametrize(
    ("expected", "credit", "frames"), [(99, None, 4), (2, None, 2), (0, None, 0), (99, 1, 0)]
)
def test_a_batch_waits_for_half_of_the_sums_that_can_come(expected, credit, frames):
    worker = Worker(credit=credit)
    worker.submit(0, 100)
    worker.answer(0, 0, expected)
    assert worker.links.batch.frames == frames
    assert worker.links.batch.end <= worker.now + BATCH_SECONDS


def test_sums_in_shared_memory_wait_only_while_a_training_thread_is_busy():
    worker, frames = Worker(local=True, credit=CREDIT), []
    worker.submit(0, 100)
    for gil_wait, is_awaited in (1e-4, True), (1e-4, False), (0.0, False):
        for _ in range(CONTENDED_TURNS):
            worker.links.batcher.record_turn(gil_wait, is_awaited)
        worker.answer(0, len(frames), expected=99)
        frames.append(worker.links.batch.frames)
    assert frames == [0, BATCH_FRAMES, 0]


def test_the_window_covers_two_batches_and_the_wait_for_the_gil():
    links = Worker(rate=125e6).links
    assert links.queue.window == pytest.approx(4e6)
    links.batcher.gil_wait = 0.004
    links.resize(SLICE)
    assert links.queue.window == pytest.approx(5e6)


@pytest.mark.parametrize(("gil_wait", "slices"), [(0.0, 8), (0.005, 40)])
def test_a_short_step_fits_the_window_only_beside_a_busy_thread(gil_wait, slices):
    worker = Worker(rate=0.0)
    worker.links.batcher.record_turn(gil_wait, is_awaited=False)
    sent = worker.submit(0, 40)
    assert len(sent) == 8
    for name in sent:
        worker.now += 0.0004
        sent += worker.answer(*name)
    assert (worker.links.uplink.rate, len(worker.submit(1, 40))) == (0, slices)


def test_a_rate_that_the_window_has_caused_does_not_confirm_the_window():
    trip, link, rate = 0.1, 1e9, 1e6
    for _ in range(8):
        rate = min(compute_window(SLICE, 1, rate, trip) / trip, link)
    assert rate == link


def test_a_server_grants_what_it_is_granted_as_far_as_its_memory_allows():
    links = Links(build, Bounds(memory=1 << 30), DEFAULT_SCHEDULE, is_server=True)
    links.resize(SLICE)
    links.restart(0, connected=True)
    least, most = 8 * (SLICE + FRAME_COST), (1 << 30) // MEMORY_SHARE
    for granted, window in (1, least), (10 << 20, 10 << 20), (1 << 60, most):
        links.apply_grant(0, (0, granted, granted))
        assert links.drain(1.0) == {0: [peer.Credit(0, window, window)]}
    links.receive(build(0, (0, 0)), 1.0)
    assert (links.drain(1.0), links.due) == ({}, 1.0 + RELEASE_DELAY), "the sum carries the grant"
    links.receive(Frame(0, build(0, (0, 1)).header._replace(kind=GIVEN), None), 1.0)
    assert links.drain(1.0)[0][0].seen == 2 * (SLICE + FRAME_COST)


def test_a_preset_counts_arrivals_and_waits_for_no_batch():
    worker = Worker(schedule=SCHEDULES["p3"])
    worker.links.batcher.record_turn(0.005, is_awaited=False)
    assert len(worker.submit(0, 100)) == len(worker.answer(0, 0, expected=99)) == 4
    assert worker.links.batch.frames == 0
