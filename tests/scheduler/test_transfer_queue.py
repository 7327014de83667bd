"""TransferQueue: the most urgent with credit goes; credit is exceeded by one frame at most."""

from __future__ import annotations

from itertools import islice
from typing import Any

import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from gradsum.proto.limits import MAX_IN_FLIGHT
from gradsum.scheduler.transfer.transfer_queue import TransferQueue


def queue(*windows: int) -> TransferQueue[Any]:
    """Open lanes 0, 1, ... with these windows. Items are (bytes, name)."""
    result: TransferQueue[Any] = TransferQueue()
    for lane, window in enumerate(windows):
        result.open(lane, window)
    return result


def drain(one: TransferQueue[Any], most: int | None = None) -> list[Any]:
    """Send items, and return their names in that order."""
    names = []
    for lane, priority, (nbytes, name) in islice(one.departures(), most):
        one.charge(lane, priority, nbytes)
        names.append(name)
    return names


def test_lower_numbers_first_ties_by_arrival_over_all_lanes() -> None:
    one = queue(10_000, 10_000)
    for lane, priority, item in [(0, 5, "a"), (1, 3, "b"), (0, 3, "c"), (1, 9, "d"), (0, -1, "e")]:
        one.push(lane, priority, (100, item))
    assert drain(one) == ["e", "b", "c", "a", "d"]


def test_a_lane_without_credit_does_not_hold_up_the_others() -> None:
    one = queue(0, 10_000)
    one.push(0, 1, (100, "urgent"))
    one.push(1, 9, (100, "not urgent"))
    assert drain(one) == ["not urgent"]


def test_f1_a_frame_may_exceed_the_credit_by_itself_but_not_the_next_one() -> None:
    one = queue(10)
    one.push(0, 1, (1_000, "large"))
    one.push(0, 1, (1, "small"))
    assert drain(one) == ["large"]
    one.grant(one.lanes[0], 1_000, 1_010, 1_010)
    assert drain(one) == ["small"]


def test_f1_between_hold_and_limit_only_what_is_more_urgent_than_all_in_flight() -> None:
    one = queue(100)
    one.push(0, 5, (100, "first"))
    assert drain(one) == ["first"]
    one.grant(one.lanes[0], 0, 100, 1_000)
    one.push(0, 5, (100, "as urgent"))
    assert drain(one) == []
    one.push(0, 4, (100, "more urgent"))
    assert drain(one) == ["more urgent"]
    one.grant(one.lanes[0], 200, 200, 1_000)  # both have arrived
    assert drain(one) == ["as urgent"]


def test_f1_an_overtaken_grant_is_ignored() -> None:
    one = queue(0)
    one.push(0, 0, (10, "x"))
    assert drain(one) == []
    one.grant(one.lanes[0], 0, 500, 500)
    assert drain(one) == ["x"]
    one.grant(one.lanes[0], 0, 5, 5)
    one.push(0, 0, (10, "y"))
    assert drain(one) == ["y"]
    one.grant(one.lanes[0], 20, 20, 20)
    one.grant(one.lanes[0], 10, 900, 900)
    one.push(0, 0, (10, "z"))
    assert drain(one) == []


def test_f1_credit_may_shrink_with_progress_and_never_holds_a_sender_for_good() -> None:
    one = queue(1_000)
    for number in range(4):
        one.push(0, number, (400, f"{number}"))
    assert drain(one) == ["0", "1", "2"]
    one.grant(one.lanes[0], 800, 900, 900)  # a smaller window: 1,200 have been sent already
    assert drain(one) == []
    one.grant(one.lanes[0], 1_200, 1_201, 1_300)
    assert drain(one) == ["3"]
    held = queue(0)
    held.grant(held.lanes[0], 0, 100, 1_000)
    for number in range(3):
        held.push(0, 0, (100, f"{number}"))
    assert drain(held) == ["0"]
    # The hold ends, in a smaller window, before anything has arrived.
    held.grant(held.lanes[0], 0, 200, 200)
    assert drain(held) == ["1"]
    held.grant(held.lanes[0], 0, 50, 200)  # an older one
    assert drain(held) == []


def test_a_new_connection_starts_at_zero_and_keeps_what_waits() -> None:
    one = queue(100)
    one.push(0, 0, (100, "sent"))
    one.push(0, 0, (100, "waits"))
    assert drain(one) == ["sent"]
    lane = one.open(0, 100)
    assert drain(one) == ["waits"]
    assert lane.sent == one.in_flight == 100


def test_nothing_leaves_before_the_first_grant() -> None:
    one = queue()
    lane = one.open(3)
    one.push(3, 0, (10, "x"))
    assert drain(one) == []
    one.grant(lane, 0, 100, 100)
    assert drain(one) == ["x"]
    with pytest.raises(KeyError):
        one.push(9, 0, (10, "never opened"))


class Senders(RuleBasedStateMachine):
    """Any order of pushes, grants and departures against the receivers' true state."""

    def __init__(self) -> None:
        super().__init__()
        self.window = 500
        self.queue = queue(*[self.window] * 3)
        self.sent = [0, 0, 0]
        self.seen = [0, 0, 0]
        self.waiting: dict[int, tuple[int, int]] = {}  # item -> lane, size
        self.count = 0
        self.now = 0.0

    @rule(lane=st.integers(0, 2), priority=st.integers(0, 3), size=st.integers(1, 300))
    def push(self, lane: int, priority: int, size: int) -> None:
        self.count += 1
        self.waiting[self.count] = (lane, size)
        self.queue.push(lane, priority, (size, self.count))

    @rule()
    def pop(self) -> None:
        departures = drain(self.queue, 1)
        if not departures:
            for lane, _ in self.waiting.values():  # nobody with credit waits
                assert self.sent[lane] >= self.seen[lane] + self.window
            return
        lane, size = self.waiting.pop(departures[0])
        assert self.sent[lane] < self.seen[lane] + self.window  # exceeded by one frame at most
        self.sent[lane] += size
        assert self.queue.lanes[lane].sent == self.sent[lane]

    @precondition(lambda self: self.sent != self.seen)
    @rule(lane=st.integers(0, 2), share=st.floats(0, 1))
    def arrive(self, lane: int, share: float) -> None:
        self.seen[lane] += int((self.sent[lane] - self.seen[lane]) * share)
        end = self.seen[lane] + self.window
        self.queue.grant(self.queue.lanes[lane], self.seen[lane], end, end)

    @invariant()
    def nothing_is_lost(self) -> None:
        assert sum(len(self.queue.lanes[lane].heap) for lane in range(3)) == len(self.waiting)


Senders.TestCase.settings = hypothesis_settings(
    max_examples=60, deadline=None, stateful_step_count=40
)
TestSenders = Senders.TestCase


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 5), st.integers(1, 100)), max_size=40))
def test_with_credit_everything_leaves_by_urgency(pushes: list[tuple[int, int, int]]) -> None:
    one = queue(1 << 30, 1 << 30, 1 << 30)
    for number, (lane, priority, size) in enumerate(pushes):
        one.push(lane, priority, (size, (priority, number)))
    left = drain(one)
    assert left == sorted(left)
    assert len(left) == len(pushes)


@given(
    sizes=st.lists(st.integers(1, 400), min_size=1, max_size=60),
    window=st.integers(1, 3_000),
    bound=st.one_of(st.none(), st.integers(0, 2_000)),
    shares=st.lists(st.floats(0.01, 1.0), min_size=1, max_size=4),
)
def test_a_bound_never_stops_a_lane(
    sizes: list[int], window: int, bound: int | None, shares: list[float]
) -> None:
    one = queue(*[window] * len(shares))
    for lane, share in enumerate(shares):
        one.lanes[lane].share = share
    for number, size in enumerate(sizes):
        one.push(number % len(shares), 0, (size, number))
    one.window = bound
    left = 0
    while left < len(sizes):
        before = left
        left += len(drain(one))
        for lane in one.lanes.values():
            one.grant(lane, lane.sent, lane.sent + window, lane.sent + window)
        assert left > before, f"{left} of {len(sizes)} have left"


def test_lanes_under_a_bound_carry_by_their_shares() -> None:
    one = queue(10**9, 10**9)
    one.window = 1_000
    one.lanes[0].share = 3.0
    one.lanes[1].share = 1.0
    for number in range(100):
        one.push(number % 2, number, (100, f"{number}"))
    drain(one)
    assert [one.lanes[lane].sent for lane in (0, 1)] == [800, 300]
    one.grant(one.lanes[0], 400, 10**9, 10**9)
    assert one.in_flight == 700
    drain(one)
    assert [one.lanes[lane].sent for lane in (0, 1)] == [1_200, 300]


def test_zeros_take_credit_but_no_room_on_the_link() -> None:
    one = queue(10_000)
    lane = one.lanes[0]
    for zeros in (0, 990, 980):
        one.charge(lane, 0, 1_000, zeros)
    assert one.describe() == {"credit": 7_000, "in_flight": 1_030}
    one.grant(lane, 2_000, 20_000, 20_000)
    assert one.in_flight == 20
    one.grant(lane, 3_000, 20_000, 20_000)
    assert (one.in_flight, one.arrived) == (0, 1_030)


def test_f1_frames_in_flight_are_limited_whatever_the_credit() -> None:
    one = queue(10**9)
    for number in range(MAX_IN_FLIGHT + 2):
        one.push(0, 0, (1, number))
    assert drain(one) == list(range(MAX_IN_FLIGHT))
    one.grant(one.lanes[0], 1, 10**9, 10**9)
    assert drain(one) == [MAX_IN_FLIGHT]
