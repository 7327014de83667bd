"""Rules S1-S7, one scenario each: an Engine or a Core with hand-made messages."""

from __future__ import annotations

import weakref

import numpy as np
import pytest

from gradsum.errors import NotBuilt
from gradsum.proto import peer
from gradsum.scheduler.plan.policy import Policy, validate_policy
from gradsum.server.protocol import events as serving
from gradsum.worker.protocol.sender import PULL_FIRST
from tests.sim.build import OneServer, OneWorker, array, plan, release, spec, values

BROADCAST = Policy("broadcast", 0)


def test_s1_an_older_epoch_is_dropped() -> None:
    server = OneServer(epoch=3)
    server.push(0, 1, array(1, 2, 3, 4), epoch=2)
    assert server.engine.counters["stale"] == 1
    assert server.engine.counters["pushes"] == 0


def test_s1_a_newer_epoch_is_parked_and_taken_up_with_the_plan() -> None:
    server = OneServer()
    server.push(0, 1, array(1, 2, 3, 4), epoch=2)
    assert server.fetched == 1
    assert server.engine.counters["pushes"] == 0
    server.step(serving.Adopt(plan(epoch=2), 0))
    assert server.engine.counters["pushes"] == 1


def test_s1_an_unknown_key_is_parked_until_the_table_has_it() -> None:
    server = OneServer()
    server.push(0, 1, array(1, 2), key=1)
    assert server.fetched == 1
    server.step(serving.Extend(1, (spec("late", 2),)))
    server.push(1, 1, array(10, 20), key=1)
    assert [values(s.payload) for s in server.sums] == [[11, 22]] * 2


def test_s1_early_frames_beyond_the_park_budget_are_requested_again() -> None:
    server = OneServer(park=16)
    for rank in (0, 1):
        server.push(rank, 1, array(1, 2, 3, 4), epoch=2)
    server.step(serving.Adopt(plan(epoch=2), 0))
    assert [server.heard(rank, peer.Resend) for rank in (0, 1)] == [[], [(0, 0, 1)]]
    server.push(1, 1, array(1, 2, 3, 4))
    assert values(server.sums[0].payload) == [2, 4, 6, 8]


def test_s1_a_gap_is_refused() -> None:
    server = OneServer()
    server.push(0, 2, array(1, 2, 3, 4))
    assert server.heard(0, peer.Nack) == [peer.Nack(0, 0, 2, "gap")]


def test_s1_a_duplicate_counts_once() -> None:
    server = OneServer()
    for _ in range(3):
        server.push(0, 1, array(1, 1, 1, 1))
    assert server.engine.counters["duplicates"] == 2
    server.push(1, 1, array(4, 4, 4, 4))
    server.push(1, 1, array(4, 4, 4, 4))
    assert values(server.sums[0].payload) == [5, 5, 5, 5]


@pytest.mark.parametrize("writable", [True, False])
def test_s2_the_first_payload_is_adopted_only_where_the_memory_is_ours(writable: bool) -> None:
    server = OneServer()
    first = array(1, 2, 3, 4)
    server.push(0, 1, first if writable else bytes(first))
    server.push(1, 1, array(1, 1, 1, 1))
    assert values(server.sums[0].payload) == [2, 3, 4, 5]
    assert values(first) == ([2, 3, 4, 5] if writable else [1, 2, 3, 4])


def test_s3_a_complete_sum_does_not_change_with_the_next_round() -> None:
    server = OneServer()
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    kept = server.sums[0].payload
    server.push(0, 2, array(9, 9, 9, 9))
    server.push(1, 2, array(9, 9, 9, 9))
    assert values(kept) == [2, 2, 2, 2]
    assert values(server.sums[-1].payload) == [18, 18, 18, 18]


def test_s4_the_next_push_acknowledges_and_the_sum_is_kept_for_the_others() -> None:
    server = OneServer()
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    server.push(0, 2, array(1, 1, 1, 1))
    server.clear()
    server.tick(3.0)
    server.attach(0)
    server.attach(1)
    assert [(s.peer, s.header.version) for s in server.sums] == [(1, 1)]


def test_s4_a_stalled_rank_costs_a_server_at_most_two_copies_of_a_tensor() -> None:
    """The sum that it lacks, and the round that waits for it; the others cannot go further."""
    count = 20
    server = OneServer(*(spec(f"t{key}") for key in range(count)), skew=0)
    seen = []

    def push(rank: int, version: int) -> int:
        for key in range(count):
            payload = np.ones(4, np.float32)
            seen.append(weakref.ref(payload))
            server.push(rank, version, payload.view(np.uint8).data, key=key)
            del payload
        server.sums.clear()
        return sum(payload() is not None for payload in seen)

    push(0, 1)
    assert push(1, 1) == count
    assert push(0, 2) == 2 * count
    server.tick(100.0)
    assert push(0, 2) == push(0, 3) == 2 * count
    assert push(1, 2) == count


def test_s4_stable_goes_out_when_nobody_is_owed_and_again_to_whoever_asks() -> None:
    server = OneServer()
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    server.say(0, release(0, 0, 1))
    assert not server.released(0)
    server.say(1, release(0, 0, 1))
    stable = (0, 0, 1)
    assert server.released(0) == server.released(1) == [stable]
    server.say(1, release(0, 0, 1))
    server.say(0, release(0, 0, 1))
    assert server.released(0) == server.released(1) == [stable, stable]


def test_s4_the_worker_repeats_its_release_on_new_connections_until_stable() -> None:
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    worker.sum(1, array(2, 2, 2, 2))
    worker.tick(10.0)
    assert worker.released() == [(0, 0, 1)]
    worker.connect()
    assert worker.released() == [(0, 0, 1)] * 2
    assert not worker.core.is_drained()
    worker.tell(0, release(0, 0, 1))
    assert worker.core.is_drained()
    worker.connect()
    assert len(worker.released()) == 2


def test_s4_the_root_waits_for_stable_before_its_next_broadcast() -> None:
    worker = OneWorker(spec(policy=BROADCAST))
    first = worker.submit(1, array(1, 1, 1, 1), sink=False)
    worker.submit(2, array(2, 2, 2, 2), sink=False)
    worker.tell(0, peer.Stored(0, 0, 1))
    assert worker.done == [first]
    worker.tick(5.0)
    assert [s.header.version for s in worker.sent] == [1]
    worker.tell(0, release(0, 0, 1))
    assert [s.header.version for s in worker.sent] == [1, 2]


def test_s4_a_broadcast_is_not_overwritten_while_somebody_is_owed() -> None:
    server = OneServer(spec(policy=BROADCAST))
    server.push(0, 1, array(1, 1, 1, 1))
    server.push(0, 2, array(2, 2, 2, 2))
    assert [r.version for r in server.heard(0, peer.Stored)] == [1]
    server.say(1, release(0, 0, 1))
    assert server.released(0) == [(0, 0, 1)]
    assert server.heard(0, peer.Resend) == [(0, 0, 2)]
    server.push(0, 2, array(2, 2, 2, 2))
    assert [s.header.version for s in server.sums] == [1, 2]


def test_s5_a_pull_is_answered_by_what_the_slot_knows() -> None:
    server = OneServer(workers=3)
    server.say(0, peer.Pull(0, 0, 1))
    assert server.heard(0, peer.Open) == [peer.Open(0, 0, 1, (0, 1, 2))]
    server.push(0, 1, array(1, 1, 1, 1))
    server.say(0, peer.Pull(0, 0, 1))
    assert server.heard(0, peer.Open)[-1] == peer.Open(0, 0, 1, (1, 2))
    server.say(0, peer.Pull(0, 0, 3))
    assert server.heard(0, peer.Nack) == [peer.Nack(0, 0, 3, "gap")]


def test_s5_a_pull_does_not_repeat_a_sum() -> None:
    server = OneServer()
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    server.tick(30.0)
    server.say(0, peer.Pull(0, 0, 1))
    assert [s.peer for s in server.sums] == [0, 1]
    assert not server.heard(0, peer.Open)


def test_s5_a_sum_of_an_old_connection_is_sent_again_at_once() -> None:
    server = OneServer()
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    server.attach(0)
    assert [s.peer for s in server.sums] == [0, 1, 0]


def test_s5_an_open_that_lists_the_asker_has_overtaken_its_push() -> None:
    worker = OneWorker()
    op = worker.submit(1, array(1, 1, 1, 1))
    worker.acknowledge(worker.sent[0])
    worker.tell(0, peer.Open(0, 0, 1, (1,)))
    assert len(worker.sent) == 1
    worker.tell(0, peer.Open(0, 0, 1, (0, 1)))
    assert (len(worker.sent), op.missing) == (1, (1,))


def test_s5_pulls_double_to_two_seconds() -> None:
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    worker.acknowledge(worker.sent[0])
    worker.tick(7 * PULL_FIRST + 0.01)
    assert len(worker.heard(peer.Pull)) == 3  # after once, thrice, seven times the first wait
    worker.tick(20.0)
    assert 12 <= len(worker.heard(peer.Pull)) <= 14
    assert len(worker.sent) == 1


def test_s6_ranks_are_added_in_order_and_a_parked_frame_counts_once() -> None:
    server = OneServer(workers=3)
    big = 2.0**24
    server.push(2, 1, array(1, 0, 0, 0))
    server.push(2, 1, array(1, 0, 0, 0))
    server.push(1, 1, array(-big, 0, 0, 0))
    assert not server.sums
    server.push(0, 1, array(big, 0, 0, 0))
    assert values(server.sums[0].payload) == [1, 0, 0, 0]  # (big - big) + 1, exactly
    assert server.engine._rounds.parking.used == 0


def test_s6_beyond_the_budget_the_frame_is_dropped_and_asked_for_when_its_turn_comes() -> None:
    server = OneServer(workers=3, deterministic=True, park=16)
    server.push(1, 1, array(2, 2, 2, 2))
    server.push(2, 1, array(4, 4, 4, 4))
    assert not server.heard(2, peer.Resend)
    server.push(0, 1, array(1, 1, 1, 1))
    assert server.heard(2, peer.Resend) == [peer.Resend(0, 0, 1)]
    server.push(2, 1, array(4, 4, 4, 4))
    assert values(server.sums[0].payload) == [7, 7, 7, 7]


def test_s6_a_frame_that_is_next_in_order_is_never_deferred() -> None:
    server = OneServer(workers=3, deterministic=True, park=0)
    for rank in (0, 1, 2):
        server.push(rank, 1, array(1, 1, 1, 1))
    assert not any(server.heard(rank, peer.Resend) for rank in range(3))
    assert len(server.sums) == 3


def test_s6_the_worker_pushes_again_on_resend():
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    worker.tell(0, peer.Resend(0, 0, 1))
    assert len(worker.sent) == 2


def test_s7_slack_is_refused_by_name_until_it_is_built() -> None:
    with pytest.raises(NotBuilt, match="slack=1 of tensor 'w'"):
        validate_policy(Policy(slack=1), "w")
