"""Servers of several jobs share a link by weight."""

from __future__ import annotations

import pytest

from gradsum.server.protocol.link_share import IDLE_TIMEOUT, MAX_LEAD_BYTES, LinkShare

FRAME = 64 << 10


class Link:
    """A link that carries a frame in a millisecond, and servers that always have one to send."""

    def __init__(self, *weights: float) -> None:
        self.clocks = memoryview(bytearray(16 * len(weights))).cast("d")
        self.shares = [LinkShare(self.clocks, place) for place in range(len(weights))]
        for share, weight in zip(self.shares, weights, strict=True):
            share.weight = weight
        self.now = 100.0
        self.sent = [0] * len(weights)

    def run(self, frames: int, *who: int, greed: int = 5) -> None:
        """Server 0 tries ``greed`` times as often as the others."""
        while frames:
            self.now += 1e-6
            for place in (*[0] * greed * (0 in who), *who):
                if frames and self.shares[place].may_send(0.0, self.now):
                    self.shares[place].charge(0, FRAME, self.now)
                    self.sent[place] += 1
                    self.now += 0.001
                    frames -= 1


@pytest.mark.parametrize("weights", [(1.0, 1.0), (1.0, 3.0), (2.0, 1.0, 1.0)])
def test_each_gets_its_part_however_often_it_tries(weights: tuple[float, ...]) -> None:
    link = Link(*weights)
    link.run(4000, *range(len(weights)))
    parts = [sent / 4000 for sent in link.sent]
    assert parts == pytest.approx([weight / sum(weights) for weight in weights], abs=0.01)


def test_an_idle_job_costs_nothing_and_saves_nothing_up() -> None:
    link = Link(1.0, 1.0)
    link.run(1000, 1)
    assert link.sent == [0, 1000]
    link.run(1000, 0)
    link.run(1000, 0, 1)
    assert link.sent == pytest.approx([1500, 1500], abs=10)


def test_a_job_that_stalls_holds_the_others_up_for_a_moment_only() -> None:
    link = Link(1.0, 1.0)
    link.run(100, 0, 1)
    while link.shares[0].may_send(0.0, link.now):
        link.shares[0].charge(0, FRAME, link.now)
    assert not link.shares[0].may_send(0.0, link.now + IDLE_TIMEOUT / 2)
    assert link.shares[0].may_send(0.0, link.now + IDLE_TIMEOUT)


def test_a_fast_link_may_be_further_ahead() -> None:
    link = Link(1.0, 1.0)
    for place in (1, 0):
        link.shares[place].charge(0, 1, link.now)
    link.shares[0].charge(0, 2 * MAX_LEAD_BYTES, link.now)
    assert not link.shares[0].may_send(0.0, link.now)
    assert link.shares[0].may_send(300.0 * MAX_LEAD_BYTES, link.now)


def test_memory_is_no_link() -> None:
    link = Link(1.0, 1.0)
    link.shares[1].charge(0, 1, link.now)
    link.shares[0].open(3, here=True)
    link.shares[0].charge(3, 100 * MAX_LEAD_BYTES, link.now)
    assert link.shares[0].may_send(0.0, link.now)
