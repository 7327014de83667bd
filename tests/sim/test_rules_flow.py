"""Rules F1 to F6 and C2, one scenario each: credit, holds, the progress timer, connections."""

from __future__ import annotations

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.transfer.flow_control import GRANT_DELAY
from gradsum.worker.protocol import events as working
from tests.sim.build import WINDOW, OneServer, OneWorker, array, spec, values


def test_f1_any_frame_returns_its_credit_whatever_its_fate() -> None:
    server = OneServer(window=1000)
    server.push(0, 1, array(1, 1, 1, 1))
    server.push(0, 1, array(1, 1, 1, 1))  # duplicate
    server.push(0, 9, array(1, 1, 1, 1))  # gap
    server.push(0, 1, array(1, 1, 1, 1), epoch=0)  # old
    server.push(0, 1, array(1, 1), key=1)  # parked
    server.tick(0.6)
    assert server.heard(0, peer.Credit)[-1].limit == 4 * 272 + 264 + 1000


def test_f1_a_frame_without_credit_ends_the_generation():
    server = OneServer(window=0)
    with pytest.raises(ProtocolError, match="violates flow control"):
        server.push(0, 1, array(1, 1, 1, 1))
    assert server.engine.counters["pushes"] == 0


def test_f1_an_acknowledgement_of_unsent_bytes_ends_the_generation():
    with pytest.raises(ProtocolError, match="acknowledged 272 bytes, but only 0 were sent"):
        OneWorker().tell(0, peer.Credit(272, 1000, 1000))


def test_f1_a_grant_of_an_old_connection_does_not_count():
    worker = OneWorker()
    worker.connect(credit=0)
    worker.submit(1, array(1, 1, 1, 1))
    worker.tick(60.0)
    assert not worker.sent


def test_f1_a_more_urgent_slice_obeys_only_the_limit() -> None:
    worker = OneWorker(spec("a"), spec("b"), spec("c"), credit=0)
    worker.tell(0, peer.Credit(0, 1, 10_000))
    worker.submit(1, array(1, 1, 1, 1), key=0, priority=5)
    worker.submit(1, array(1, 1, 1, 1), key=1, priority=6)
    assert [s.header.key for s in worker.sent] == [0]
    worker.submit(1, array(1, 1, 1, 1), key=2, priority=1)
    assert [s.header.key for s in worker.sent] == [0, 2]


def test_f4_a_worker_pings_once_per_heartbeat():
    worker = OneWorker()
    worker.tick(2.0)
    assert len(worker.heard(peer.Ping)) == 4


def ping(end, seconds, interval=0.5):
    """Deliver pings of peer 0 for so many seconds."""
    for _ in range(round(seconds / interval)):
        end.tick(interval)
        (end.say if isinstance(end, OneServer) else end.tell)(0, peer.Ping())


def pushing(count, nbytes):
    worker = OneWorker(*(spec(f"t{key}", nbytes // 4) for key in range(count)), slice_bytes=nbytes)
    for key in range(count):
        worker.submit(1, bytearray(b"1" * nbytes), key=key)
    return worker


def replying(count, nbytes):
    specs = (spec(f"t{key}", nbytes // 4) for key in range(count))
    server = OneServer(*specs, workers=1, slice_bytes=nbytes)
    for key in range(count):
        server.push(0, 1, bytearray(b"1" * nbytes), key=key)
    return server


@pytest.mark.parametrize("sending", [pushing, replying])
@pytest.mark.parametrize(("nbytes", "least", "most"), [(16, 3, 5), (4 << 20, 17, 62)])
def test_c2_a_responsive_peer_that_acknowledges_nothing_is_reset(sending, nbytes, least, most):
    """4 MiB take 6.7 s if four workers share 20 Mbit/s."""
    end = sending(1, nbytes)
    ping(end, least)
    with pytest.raises(ProtocolError, match="no data has been acknowledged"):
        ping(end, most - least)


@pytest.mark.parametrize("sending", [pushing, replying])
@pytest.mark.parametrize("interval", [0.5, 30.0], ids=["slow link", "busy peer"])
def test_c2_nothing_is_reset_or_repeated_while_frames_arrive(sending, interval):
    end = sending(8, 16)
    deliver, frames = (end.say, end.sums) if sending is replying else (end.tell, end.sent)
    for arrived in range(1, 9):
        ping(end, 3 * interval, interval)
        deliver(0, peer.Credit(272 * arrived, WINDOW, WINDOW))
    ping(end, 100.0)  # an idle connection has no timer
    assert [frame.header.key for frame in frames] == list(range(8))


def test_f2_a_rank_ahead_of_the_slowest_is_held_until_the_hold_expires() -> None:
    server = OneServer(spec("a", 100), spec("b", 100), window=1000, skew=100)
    payload = bytearray(400)
    server.push(1, 1, payload, key=0)
    server.push(0, 1, payload, key=0)
    server.push(0, 1, payload, key=1)
    server.tick(1.5 * GRANT_DELAY)  # no frame has carried the grant
    held = server.heard(0, peer.Credit)[-1]
    assert held.hold == held.seen < held.limit
    for _ in range(3):
        server.tick(0.03)
    gone = server.heard(0, peer.Credit)[-1]
    assert gone.hold == gone.limit == held.limit


def test_f5_a_late_copy_of_an_old_round_changes_nothing() -> None:
    server = OneServer()
    for version in (1, 2):
        for rank in (0, 1):
            server.push(rank, version, array(version, 0, 0, 0))
    server.push(0, 3, array(3, 0, 0, 0))
    server.push(0, 1, array(1, 0, 0, 0))
    server.push(1, 3, array(3, 0, 0, 0))
    assert values(server.sums[-1].payload)[0] == 6


def test_f6_a_new_connection_repeats_each_push_once_when_it_has_credit():
    worker = OneWorker()
    worker.submit(1, array(1, 1, 1, 1))
    for _ in range(2):
        worker.step(working.Disconnected(0))
        worker.step(working.Connected(0))
    assert len(worker.sent) == 1
    worker.tell(0, peer.Credit(0, 10_000, 10_000))
    assert [s.header.version for s in worker.sent] == [1, 1]
    assert worker.core.links.by_peer[0].lane.sent == 272


def test_f3_ranks_are_reminded_only_if_they_push_in_different_orders():
    server = OneServer(spec("a"), spec("b"), spec("c"), workers=3)
    for rank, key in ((0, 0), (0, 1), (1, 0)):
        server.push(rank, 1, array(1, 1, 1, 1), key=key)
    assert not any(server.heard(rank, peer.Open) for rank in range(3))
    server.push(1, 1, array(1, 1, 1, 1), key=2)
    reminders = [
        [(each.key, each.missing) for each in server.heard(r, peer.Open)] for r in range(3)
    ]
    assert reminders == [[], [(1, (1,))], [(0, (2,)), (1, (2,))]]


@pytest.mark.parametrize("is_submitted", [True, False])
def test_f3_a_slice_that_others_have_pushed_overtakes_gradients_but_no_urgent_sum(is_submitted):
    worker = OneWorker(spec("a"), spec("b"), spec("c"), credit=0)
    worker.submit(1, array(1, 1, 1, 1), key=0, priority=0)
    worker.submit(1, array(1, 1, 1, 1), key=2, priority=-5)
    worker.core.operations.stream(1)
    if not is_submitted:
        worker.tell(0, peer.Open(1, 0, 1, (0,)))
    worker.submit(1, array(1, 1, 1, 1), key=1, priority=9)
    if is_submitted:
        worker.tell(0, peer.Open(1, 0, 1, (0,)), peer.Open(1, 7, 1, (0,)))
    worker.tell(0, peer.Credit(0, 10_000, 10_000))
    worker.tell(0, peer.Open(1, 0, 1, (0,)))
    assert [(sent.header.key, sent.header.priority) for sent in worker.sent] == [
        (2, -5),
        (1, 9),
        (0, 0),
    ]


@pytest.mark.parametrize(("priority", "is_harmful"), [(0, False), (1, False), (-1, True)])
def test_e10_a_pause_must_not_hold_an_urgent_sum_behind_others(priority, is_harmful):
    worker = OneWorker(spec("a"), spec("b"))
    worker.submit(1, array(1, 1, 1, 1), key=0)
    worker.step(working.Pause())
    worker.submit(1, array(1, 1, 1, 1), key=1, priority=priority)
    assert worker.core.operations.is_pause_harmful(worker.now + 60) == is_harmful


def test_f3_ranks_with_different_tensors_are_each_reminded_once_of_the_other_ones():
    server = OneServer(spec("a"), spec("b"), spec("c"))
    for rank, key in ((0, 0), (1, 1), (1, 2)):
        server.push(rank, 1, array(1, 1, 1, 1), key=key)
    assert [[each.key for each in server.heard(r, peer.Open)] for r in (0, 1)] == [[1, 2], [0]]


@pytest.mark.parametrize("bucket", [0, 1, 2])
def test_f3_a_reminder_reaches_each_bucket_of_ddp(bucket):
    worker = OneWorker(*(spec(name, 12) for name in "abcd"), slice_bytes=16, credit=0)
    for index in range(4):
        worker.submit(1, bytearray(48), key=index, priority=-index)
    worker.tell(0, peer.Open(bucket, 2, 1, (0,)))
    worker.tell(0, peer.Credit(0, 10_000, 10_000))
    sent = [frame.header[2:4] for frame in worker.sent]
    assert sent[:3] == [(3, 0), (bucket, 2), (3, 1)] and len(sent) == len(set(sent)) == 12


def test_a_server_collects_the_pushes_of_a_round_only_within_a_large_tensor():
    server = OneServer(spec("a", 8), spec("b"), workers=4, slice_bytes=16)
    frames = []
    for rank, key, index in (0, 0, 0), (0, 0, 1), (1, 0, 0), (1, 0, 1), (1, 1, 0):
        server.push(rank, 1, array(1, 1, 1, 1), key=key, slice=index)
        frames.append(server.engine.links.batch.frames)
    assert frames == [0, 3, 0, 2, 0]


def test_f3_a_rank_that_skips_a_round_to_be_absent_in_another_causes_reminders():
    server = OneServer(spec("a"), spec("b"))
    server.push(0, 1, array(1, 1, 1, 1), key=0)
    server.push(1, 1, None, key=1)
    assert [[each.key for each in server.heard(r, peer.Open)] for r in (0, 1)] == [[1], [0]]


@pytest.mark.parametrize(
    "policy", [Policy(), Policy(ranks=(0,)), Policy("broadcast", 0), Policy(root=0, op="state")]
)
def test_f7_a_full_window_holds_only_the_sums_of_its_own_group(policy):
    worker = OneWorker(spec("a", 12), spec("b")._replace(policy=policy), slice_bytes=16)
    worker.core.links.queue.window = 1
    worker.submit(1, bytearray(48), key=0)
    worker.submit(1, bytearray(16), key=1)
    assert [frame.header.key for frame in worker.sent] == ([0] if policy == Policy() else [0, 1])
