"""Ranks that are gone: what they have added stays, they owe nothing, nobody waits for them (E3)."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.errors import PeerLost
from gradsum.proto import peer
from gradsum.scheduler.plan.policy import Policy
from gradsum.server.protocol import events as serving
from gradsum.worker.protocol import events as working
from tests.sim.build import OneServer, OneWorker, array, plan, release, spec, values
from tests.sim.oracle import Box


def without(*gone: int, workers: int = 3, **changes: Any) -> serving.Adopt:
    members = tuple((rank, 10 + rank) for rank in range(workers) if rank not in gone)
    return serving.Adopt(plan(workers, epoch=2, members=members, **changes), 0)


def test_e3_a_round_goes_on_without_a_rank_that_was_not_counted() -> None:
    server = OneServer(workers=3)
    for rank in (0, 1):
        server.push(rank, 1, array(1, 2, 3, 4))
    server.step(without(2))
    assert [(s.peer, s.header.members, s.header.epoch) for s in server.sums] == [
        (0, 2, 2),
        (1, 2, 2),
    ]
    assert values(server.sums[0].payload) == [2, 4, 6, 8]


def test_e3_what_a_rank_has_added_stays_and_is_in_the_divisor() -> None:
    server = OneServer(workers=3)
    for rank in (2, 0):
        server.push(rank, 1, array(1, 2, 3, 4))
    server.step(without(2))
    assert not server.sums
    server.push(1, 1, array(1, 2, 3, 4))
    assert [(s.peer, s.header.members) for s in server.sums] == [(0, 3), (1, 3)]
    assert values(server.sums[0].payload) == [3, 6, 9, 12]
    server.clear()
    for rank in (0, 1):
        server.push(rank, 2, array(1, 1, 1, 1))
    assert [s.header.members for s in server.sums] == [2, 2]


def test_e3_a_rank_that_is_gone_is_owed_nothing() -> None:
    server = OneServer(workers=3)
    for rank in range(3):
        server.push(rank, 1, array(1, 2, 3, 4))
    server.say(0, release(0, 0, 1))
    server.say(1, release(0, 0, 1))
    assert not server.released(0)
    server.step(without(2))
    assert server.released(0) == server.released(1) == [(0, 0, 1)]
    assert server.engine.state.slots[0, 0].done is None


def test_e3_parked_frames_of_a_rank_that_is_gone_still_count_and_hold_nobody_up() -> None:
    server = OneServer(workers=4)
    server.push(2, 1, array(1, 1, 1, 1))
    server.push(3, 1, array(4, 4, 4, 4))
    assert server.engine._rounds.parking.used == 32
    server.push(1, 1, array(16, 16, 16, 16))
    server.step(without(0, 3, workers=4))
    assert server.engine._rounds.parking.used == 0
    assert [(s.peer, s.header.members) for s in server.sums] == [(1, 3), (2, 3)]
    assert values(server.sums[0].payload) == [21] * 4


def test_e2_frames_of_the_old_epoch_are_dropped_and_pushed_again() -> None:
    server = OneServer(workers=3)
    server.push(0, 1, array(1, 2, 3, 4))
    server.step(without(2))
    server.push(1, 1, array(1, 2, 3, 4), epoch=1)
    assert server.engine.counters["stale"] == 1 and not server.sums
    server.push(0, 1, array(9, 9, 9, 9))  # again, under the new plan
    server.push(1, 1, array(1, 2, 3, 4))
    assert values(server.sums[0].payload) == [2, 4, 6, 8]


def test_e2_messages_of_a_removed_rank_are_ignored() -> None:
    server = OneServer(workers=3)
    server.step(without(2))
    before = dict(server.engine.counters)
    server.push(2, 1, array(1, 2, 3, 4))
    assert server.engine.counters["pushes"] == before["pushes"]
    assert not server.admits(2, 12, b"token2")


def test_e3_a_broadcast_whose_root_is_gone_fails_by_name() -> None:
    policy = Policy("broadcast", 2)
    server = OneServer(spec(policy=policy), workers=3)
    server.step(without(2))
    server.say(0, peer.Pull(0, 0, 1))
    assert server.heard(0, peer.Nack) == [peer.Nack(0, 0, 1, "gone")]
    worker = OneWorker(spec(policy=policy), workers=3)
    op = worker.submit(1, None)
    worker.step(working.Adopt(without(2).plan))
    worker.tell(0, peer.Nack(0, 0, 1, "gone"))
    (failure,) = worker.failed
    assert failure.op is op
    assert isinstance(failure.error, PeerLost)
    assert "rank 2 has left the job" in failure.error.message


def test_e3_a_broadcast_that_was_complete_is_still_read() -> None:
    server = OneServer(spec(policy=Policy("broadcast", 2)), workers=3)
    server.push(2, 1, array(5, 5, 5, 5))
    server.clear()
    server.step(without(2))
    server.say(0, peer.Pull(0, 0, 1))
    assert [values(s.payload) for s in server.sums] == [[5, 5, 5, 5]] * 2
    assert not server.heard(0, peer.Nack)


def test_e2_a_worker_resends_what_was_in_flight_and_keeps_its_versions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Box, "average", True)  # else a push does not ask for the mean
    worker = OneWorker(spec("a"), spec("b"), workers=3)
    worker.submit(1, array(1, 2, 3, 4))
    worker.sum(1, array(3, 6, 9, 12), members=3)
    worker.submit(2, array(1, 1, 1, 1))
    late = worker.submit(1, array(5, 5, 5, 5), key=1)
    worker.acknowledge(worker.sent[-2])
    worker.clear()
    worker.step(working.Adopt(without(2).plan))
    assert [(p.header.key, p.header.version, p.header.epoch) for p in worker.sent] == [
        (0, 2, 2),
        (1, 1, 2),
    ]
    assert worker.sent[0].header.members == 1
    worker.tick(1.0)
    assert peer.Pull(0, 0, 2) in worker.heard(peer.Pull)
    worker.sum(2, array(2, 2, 2, 2), epoch=1)
    assert not worker.done
    worker.sum(2, array(2, 2, 2, 2))
    worker.sum(1, array(7, 7, 7, 7), key=1)
    assert late in worker.done
    assert len(worker.done) == 2


@pytest.mark.parametrize("fence", [0, 1])
def test_e2_only_a_plan_without_a_fence_between_carries_on(fence: int) -> None:
    server = OneServer(workers=3)
    server.push(0, 1, array(1, 2, 3, 4))
    server.step(without(2, fence=fence, versions=((0, 0),)))
    server.push(1, 1, array(1, 2, 3, 4))
    assert bool(server.sums) is (fence == 0)
