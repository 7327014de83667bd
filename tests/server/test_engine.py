"""Engine: events in, actions and records out; what the rules' scenarios do not cover."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.condensing import open_body
from gradsum.proto.data import Frame
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.scheduler.transfer.flow_control import RECORDS_PER_ENVELOPE
from gradsum.server.protocol.backlog import TIMEOUT
from gradsum.server.protocol.events import Adopt, Attached, Extend, Records, Reset
from tests.sim.build import WINDOW, OneServer, array, plan, release, spec, values

PACK = Policy(pack="opt0")


def test_a_sum_goes_to_all_readers_with_everything_a_reader_checks() -> None:
    server = OneServer(workers=3)
    for rank in range(3):
        server.push(rank, 1, array(*[4.0**rank] * 4), priority=7 - rank)
    assert [s.peer for s in server.sums] == [0, 1, 2]
    for one in server.sums:
        h = one.header
        assert values(one.payload) == [21.0] * 4
        assert (h.kind, h.epoch, h.key, h.slice, h.version) == (data.SUM, 1, 0, 0, 1)
        assert (h.length, h.members, h.present, h.priority) == (16, 3, 3, 5)
        assert one.grant == (272, 272 + WINDOW, 272 + WINDOW)


def test_slices_are_summed_on_their_own() -> None:
    server = OneServer(spec(elements=600))
    for index, length in ((1, 1024), (0, 1024), (2, 352)):
        for rank in (0, 1):
            server.push(rank, 1, bytearray(length), index=index)
    assert [(s.header.slice, s.header.length) for s in server.sums[::2]] == [
        (1, 1024),
        (0, 1024),
        (2, 352),
    ]


def test_urgent_sums_overtake_those_that_wait_for_credit() -> None:
    server = OneServer(spec("a"), spec("b"), spec("c"))
    server.attach(0, window=0)
    for key, priority in ((0, 5), (1, 1), (2, 3)):
        server.push(0, 1, array(1, 1, 1, 1), key=key, priority=priority)
        server.push(1, 1, array(1, 1, 1, 1), key=key, priority=priority)
    server.say(0, peer.Credit(0, 10_000, 10_000))
    assert [s.header.key for s in server.sums if s.peer == 0] == [1, 2, 0]


def test_a_reader_that_was_not_there_when_the_sum_left_gets_it_when_it_attaches() -> None:
    server = OneServer(spec(policy=Policy("broadcast", 0)))
    server.step(Reset())
    server.step(Extend(0, (spec(policy=Policy("broadcast", 0)),)))
    server.step(Adopt(plan(), 0))
    server.attach(0)
    server.push(0, 1, array(1, 1, 1, 1))
    assert not server.sums
    server.attach(1)
    assert [s.peer for s in server.sums] == [1]


def test_counters_say_what_happened() -> None:
    server = OneServer()
    server.push(0, 1, array(1, 1, 1, 1))
    server.push(0, 1, array(1, 1, 1, 1))
    server.push(1, 1, array(1, 1, 1, 1))
    counters = server.engine.counters
    assert (counters["pushes"], counters["duplicates"], counters["sums"]) == (2, 1, 1)
    assert (counters["bytes_in"], counters["bytes_out"]) == (32, 32)
    sent = 2 * (16 + FRAME_COST)
    queue = {"credit": 2 * (1 << 20) - sent, "in_flight": sent}
    measured = {"uplink": 0.0, "capacity": 0.0, "ratio": 1.0} | queue
    assert server.engine.info() == counters | measured


def test_a_ping_is_answered_with_the_grant_and_an_idle_server_has_no_timer():
    server = OneServer()
    server.say(0, peer.Ping())
    server.tick(10.0)
    assert [type(r) for r in server.told[0]] == [peer.Credit, peer.Ping]
    assert server.engine.next_deadline() == float("inf")


def test_an_envelope_has_room_for_so_many_records_and_the_rest_goes_at_once() -> None:
    server = OneServer()
    engine, now = server.engine, server.now
    asked = (peer.Pull(0, 0, 1),) * (RECORDS_PER_ENVELOPE + 10)
    engine.step(Records(0, 1, asked), now)
    assert len(engine.drain(now)[0]) == 1 + RECORDS_PER_ENVELOPE  # and the grant
    assert engine.next_deadline() == now
    assert len(engine.drain(now)[0]) == 1 + 10
    assert engine.next_deadline() > now


def test_a_gap_in_the_table_is_asked_for() -> None:
    server = OneServer()
    server.step(Extend(5, (spec("later"),)))
    assert server.fetched == 1
    assert len(server.engine.table) == 1


def test_an_older_plan_changes_nothing() -> None:
    server = OneServer(epoch=3)
    server.push(0, 1, array(1, 1, 1, 1))
    server.step(Adopt(plan(epoch=2), 0))
    server.step(Adopt(plan(epoch=3), 0))
    server.push(1, 1, array(1, 1, 1, 1))
    assert len(server.sums) == 2


def test_one_bad_early_frame_does_not_lose_the_others() -> None:
    server = OneServer()
    server.push(0, 1, array(1, 1), epoch=2)  # wrong length
    server.push(1, 1, array(1, 1, 1, 1), epoch=2)
    with pytest.raises(ProtocolError, match="expected 16"):
        server.step(Adopt(plan(epoch=2), 0))
    assert server.engine.counters["pushes"] == 1
    assert isinstance(server.heard(0, peer.Nack)[0], peer.Nack)


def test_early_frames_keep_their_place_in_the_budget_over_plans() -> None:
    server = OneServer(park=600)
    server.push(0, 1, array(1, 1, 1, 1), epoch=3)
    server.push(1, 1, array(1, 1, 1, 1), epoch=3)
    assert server.engine._rounds.parking.used == 2 * 16
    server.step(Adopt(plan(epoch=2), 0))
    assert server.engine._rounds.parking.used == 2 * 16
    server.step(Adopt(plan(epoch=3), 0))
    assert server.engine._rounds.parking.used == 0
    assert len(server.sums) == 2


def test_a_new_connection_starts_the_credit_anew() -> None:
    server = OneServer()
    server.push(0, 1, array(1, 1, 1, 1))
    server.step(Attached(0))
    assert server.heard(0, peer.Credit)[-1].seen == 0


def test_a_sum_leaves_without_its_zeros_unless_memory_is_shared() -> None:
    server = OneServer(spec(elements=2048), slice_bytes=8192)
    server.attach(1, local=True)
    payload = array(*range(64), *[0] * 1984)
    server.push(0, 1, payload)
    server.push(1, 1, payload)
    thin, whole = server.sums
    assert (thin.peer, whole.peer) == (0, 1)
    assert thin.condensed is not None and whole.condensed is None
    assert bytes(open_body(memoryview(thin.condensed), 8192)) == bytes(memoryview(whole.payload))
    assert thin.header.length == whole.header.length == 8192
    assert [lane.sent for lane in server.engine.links.queue.lanes.values()] == [256 + 8192] * 2
    assert server.engine.counters["bytes_out"] == 4 + 260 + 8192
    assert server.engine.counters["bytes_out_plain"] == 2 * 8192
    assert server.engine.counters["bytes_out_shared"] == 8192


def test_packed_buffers_need_their_mask() -> None:
    packing: dict[str, Any] = {"pack_bytes": 64, "packing": (0, 1), "packed": 2}
    server = OneServer(spec("a", 2, policy=PACK), spec("b", 2, policy=PACK), **packing)
    with pytest.raises(ProtocolError, match="a mask of 0 bytes, expected 1"):
        server.push(0, 1, array(1, 1, 1, 1))


def test_what_a_worker_may_not_send_is_refused() -> None:
    server = OneServer()
    with pytest.raises(ProtocolError, match="an unexpected Stored"):
        server.say(0, peer.Stored(0, 0, 1))
    server.attach(0)
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    echo = server.sums[0]
    with pytest.raises(ProtocolError, match="SUM k0.0 v2"):
        server.step(Frame(0, echo.header._replace(version=2), echo.payload))


def test_records_of_another_epoch_are_dropped_or_wait_for_the_plan() -> None:
    server = OneServer(epoch=2)
    server.say(0, peer.Pull(0, 0, 1), epoch=1)
    server.say(0, peer.Pull(0, 0, 1), epoch=3)
    assert server.fetched == 1 and not server.heard(0, peer.Open)
    server.step(Adopt(plan(epoch=3), 0))
    assert len(server.heard(0, peer.Open)) == 1


def test_a_message_for_an_unknown_tensor_waits_until_a_deadline():
    server = OneServer()
    server.say(0, peer.Pull(77, 0, 1), peer.Ping())
    server.tick(TIMEOUT + 0.1)
    with pytest.raises(ProtocolError, match="still unknown"):
        server.say(0, peer.Ping())
    assert not server.engine._backlog.messages


@pytest.mark.parametrize("index", [-5, -1, 1, 1 << 63])
def test_a_slice_that_does_not_exist_is_refused_and_harms_nobody(index: int) -> None:
    server = OneServer()
    for record in (peer.Pull(0, index, 1), peer.Report(0, index, 1, 1), release(0, 1, 1)):
        with pytest.raises(ProtocolError, match="is not held by this server"):
            server.say(0, record)
        server.attach(0)
    for rank in (0, 1):
        server.push(rank, 1, array(1, 2, 3, 4))
    assert [values(one.payload) for one in server.sums] == [[2.0, 4.0, 6.0, 8.0]] * 2


def test_f2_the_replacement_of_a_departed_rank_starts_fresh_and_delays_no_other() -> None:
    """Rank 2 leaves at a fence, and at a later one another process is rank 2."""
    frame = 1024 + 256
    server = OneServer(spec(elements=256), workers=3, window=8 * frame, skew=4 * frame)

    def sum_up(version: int, *ranks: int) -> None:
        for rank in ranks:
            server.push(rank, version, bytearray(1024))
            server.now += 0.001

    for version in range(1, 4):
        sum_up(version, 0, 1, 2)
    stay = ((0, 10), (1, 11))
    server.step(Adopt(plan(epoch=2, fence=1, versions=((0, 3),), members=stay), 0))
    for version in range(4, 24):
        sum_up(version, 0, 1)
    again = plan(epoch=3, fence=2, versions=((0, 23),), members=(*stay, (2, 12)))
    server.step(Adopt(again, 0))
    server.clear()
    server.attach(2)
    first = server.heard(2, peer.Credit)[0]
    assert (first.seen, first.limit) == (0, 8 * frame)
    server.clear()
    for version in range(24, 34):
        sum_up(version, 0, 1, 2)
    assert server.engine.links.by_peer[2].lane.sent == 10 * frame
    grants = server.heard(0, peer.Credit)
    grants += [peer.Credit(*one.grant) for one in server.sums if one.peer == 0]
    assert grants and all(grant.hold - grant.seen >= 3 * frame for grant in grants)


def test_e7_the_replacement_of_a_joined_rank_contributes() -> None:
    server = OneServer()
    server.say(1, peer.Standing((1,)))
    server.step(Adopt(plan(epoch=2, fence=1, members=((0, 10),)), 0))
    server.step(Adopt(plan(epoch=3, fence=2), 0))
    server.attach(1)
    server.push(0, 1, array(1, 2, 3, 4))
    assert not server.sums
    server.push(1, 1, array(1, 1, 1, 1))
    assert [values(one.payload) for one in server.sums] == [[2.0, 3.0, 4.0, 5.0]] * 2


def test_reset_forgets_the_job() -> None:
    server = OneServer()
    server.push(0, 1, array(1, 1, 1, 1))
    server.step(Reset())
    assert (server.engine.plan, len(server.engine.table)) == (None, 0)
    server.clear()
    server.tick(1.0)
    assert not any(server.told.values())


def test_half_sums_carry_their_exponent() -> None:
    server = OneServer(spec(wire="float16"), workers=3)
    for rank in range(3):
        server.push(rank, 1, array(49_152, 1, 2, 3, wire="float16"), wire="float16", mean=False)
    h = server.sums[0].header
    assert (h.exponent, h.members) == (2, 3)
    assert [v * 4 for v in values(server.sums[0].payload, "float16")] == [147_456, 3, 6, 9]


@pytest.mark.parametrize("wire", ["float16", "uint8"])
def test_a_mean_is_divided_here_if_nobody_wants_the_sum(wire: str) -> None:
    server = OneServer(spec(wire=wire), workers=3)
    for version, odd in ((1, None), (2, 1), (3, None)):
        for rank in range(3):
            row = array(100, 1, 2, 3 * rank, wire=wire)
            server.push(rank, version, row, wire=wire, mean=rank != odd)
        sent = server.sums[-1]
        if odd is None:
            assert (sent.header.members, values(sent.payload, wire)) == (1, [100, 1, 2, 3])
        else:
            total = 300 if wire == "float16" else 44
            assert (sent.header.members, values(sent.payload, wire)) == (3, [total, 3, 6, 9])


def test_an_empty_tensor_is_present() -> None:
    server = OneServer(spec(elements=0))
    server.push(0, 1, bytearray())
    server.push(1, 1, None)
    h = server.sums[0].header
    assert (h.length, h.present, h.members) == (0, 1, 2)


def test_places_that_do_not_exist_are_refused_before_anything_is_counted() -> None:
    server = OneServer(spec(elements=4096, wire="topk:0.01/4096"))
    good, bad = bytearray(246), bytearray(b"\xff" * 246)
    with pytest.raises(ProtocolError, match="cannot be decoded"):
        server.push(0, 1, bad, wire="topk:0.01/4096")
    server.attach(0)
    server.push(0, 1, good, wire="topk:0.01/4096")
    server.push(1, 1, good, wire="topk:0.01/4096")
    assert server.engine.counters["sums"] == 1


def test_a_heartbeat_names_the_ranks_that_open_rounds_wait_for() -> None:
    server = OneServer()
    assert server.engine.state.describe_waits() == {"rounds": 0, "awaited": {}}
    server.push(0, 1, array(1, 1, 1, 1))
    assert server.engine.state.describe_waits() == {"rounds": 1, "awaited": {"1": 1}}
    server.push(1, 1, array(1, 1, 1, 1))
    assert server.engine.state.describe_waits() == {"rounds": 0, "awaited": {}}


def test_bytes_sent_count_on_over_jobs() -> None:
    server = OneServer()
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    server.engine.step(Reset(), 1.0)
    assert server.engine.counters["bytes_out"] == 32
