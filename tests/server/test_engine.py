"""Engine: events in, actions and records out; what the rules' scenarios do not cover."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.codings.blocks import unpack
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.scheduler.transfer.slice_work import TYPICAL
from gradsum.server.protocol.engine import Adopt, Attached, Extend, Frame, Records, Reset, Tick
from gradsum.server.protocol.outbox import BATCH
from tests.sim.build import OneServer, array, plan, spec, values

PACK = Policy(pack="opt0")


def test_a_sum_goes_to_all_readers_with_everything_a_reader_checks() -> None:
    server = OneServer(workers=3)
    for rank in range(3):
        server.push(rank, 1, array(*[4.0**rank] * 4), priority=7 - rank)
    assert [s.rank for s in server.sums] == [0, 1, 2]
    for one in server.sums:
        h = one.header
        assert values(one.payload) == [21.0] * 4
        assert (h.kind, h.job, h.epoch, h.key, h.slice, h.version) == (data.SUM, "j", 1, 0, 0, 1)
        assert (h.rank, h.incarnation, h.server_incarnation) == (one.rank, 10 + one.rank, 100)
        assert (h.length, h.members, h.present, h.priority) == (16, 3, 3, 5)
        assert (h.generation, h.offset, h.seq) == (1, 16 + 256, 1)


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
    server.attach(0, generation=2, window=0)
    for key, priority in ((0, 5), (1, 1), (2, 3)):
        server.push(0, 1, array(1, 1, 1, 1), key=key, priority=priority, generation=2)
        server.push(1, 1, array(1, 1, 1, 1), key=key, priority=priority)
    server.say(0, peer.Credit(2, 0, 10_000, 10_000))
    assert [s.header.key for s in server.sums if s.rank == 0] == [1, 2, 0]


def test_a_reader_that_was_not_there_when_the_sum_left_asks_for_it() -> None:
    server = OneServer(spec(policy=Policy("broadcast", 0)))
    server.step(Reset())
    server.step(Extend(0, (spec(policy=Policy("broadcast", 0)),)))
    server.step(Adopt(plan(), 0))
    server.attach(0)
    server.push(0, 1, array(1, 1, 1, 1))
    assert not server.sums
    server.attach(1)
    server.say(1, peer.Pull(0, 0, 1))
    assert [s.rank for s in server.sums] == [1]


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
    measured = {"uplink": 0.0, "capacity": 0.0, "work": TYPICAL} | queue
    assert server.engine.info() == counters | measured


def test_heartbeats_ping_and_repeat_the_grant() -> None:
    server = OneServer()
    server.tick(0.6)
    assert [type(r) for r in server.told[0]] == [peer.Ping, peer.Credit]
    server.clear()
    server.tick(0.1)
    assert not server.told[0]
    assert server.engine.next_deadline(server.now) == pytest.approx(server.now + 0.4)


def test_an_envelope_has_room_for_so_many_records_and_the_rest_goes_at_once() -> None:
    server = OneServer()
    engine, now = server.engine, server.now
    asked = tuple(peer.Pull(key, 0, 1) for key in range(100, 100 + BATCH + 10))
    engine.step(Records(0, 1, asked), now)
    assert len(engine.drain(now)[0]) == BATCH
    assert engine.next_deadline(now) == now
    assert len(engine.drain(now)[0]) == 10
    assert engine.next_deadline(now) > now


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
    server.step(Adopt(plan(epoch=2), 0))
    assert server.engine.counters["rejected"] == 1
    assert [r.version for r in server.heard(1, peer.Receipt)] == [1]
    assert isinstance(server.heard(0, peer.Nack)[0], peer.Nack)


def test_early_frames_keep_their_place_in_the_budget_over_plans() -> None:
    server = OneServer(park=600)
    server.push(0, 1, array(1, 1, 1, 1), epoch=3)
    server.push(1, 1, array(1, 1, 1, 1), epoch=3)
    assert server.engine._rounds.parking.used == 2 * 272
    server.step(Adopt(plan(epoch=2), 0))
    assert server.engine._rounds.parking.used == 2 * 272
    server.step(Adopt(plan(epoch=3), 0))
    assert server.engine._rounds.parking.used == 0
    assert len(server.sums) == 2


def test_an_attach_that_is_repeated_does_not_start_the_credit_anew() -> None:
    server = OneServer()
    server.push(0, 1, array(1, 1, 1, 1))
    server.step(Attached(0, 1, False))
    assert server.heard(0, peer.Attached)[-1] == peer.Attached(1, False)
    assert server.heard(0, peer.Credit)[-1].seen == 272


def test_a_sum_leaves_without_its_zeros_for_those_who_read_that() -> None:
    server = OneServer(spec(elements=2048), slice_bytes=8192)
    server.step(Attached(0, 2, False, True))
    assert [type(r) for r in server.told[0]][:2] == [peer.Unpacks, peer.Attached]
    server.say(0, peer.Credit(2, 0, 1 << 20, 1 << 20))
    server._offsets[0] = 0
    payload = array(*range(64), *[0] * 1984)
    server.push(0, 1, payload, generation=2)
    server.push(1, 1, payload)
    thin, whole = server.sums
    assert (thin.rank, whole.rank) == (0, 1)
    assert thin.packed is not None and whole.packed is None
    assert bytes(unpack(thin.packed, 8192)) == bytes(memoryview(whole.payload))
    assert thin.header.length == whole.header.length == 8192
    assert thin.header.offset == whole.header.offset == 256 + 8192
    assert server.engine.counters["bytes_out"] == 4 + 260 + 8192


def test_packed_buffers_need_their_mask() -> None:
    packing: dict[str, Any] = {"pack_bytes": 64, "packing": (0, 1), "packed": 2}
    server = OneServer(spec("a", 2, policy=PACK), spec("b", 2, policy=PACK), **packing)
    with pytest.raises(ProtocolError, match="without its mask"):
        server.push(0, 1, array(1, 1, 1, 1))


def test_what_a_worker_may_not_send_is_refused() -> None:
    server = OneServer()
    with pytest.raises(ProtocolError, match="worker 0 sent Receipt"):
        server.say(0, peer.Receipt(0, 0, 1, 1))
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    echo = server.sums[0].header
    with pytest.raises(ProtocolError, match="worker 0 sent SUM"):
        server.step(Frame(0, echo, server.sums[0].payload))


def test_records_of_another_epoch_are_told_so_or_wait_for_the_plan() -> None:
    server = OneServer(epoch=2)
    server.say(0, peer.Pull(0, 0, 1), epoch=1)
    assert server.heard(0, peer.Nack) == [peer.Nack(0, 0, 1, "epoch", 2)]
    server.say(0, peer.Pull(0, 0, 1), epoch=3)
    assert server.fetched == 1


def test_a_pull_for_what_nobody_knows_is_open() -> None:
    server = OneServer()
    server.say(0, peer.Pull(77, 0, 1), peer.Pull(0, 9, 1))
    assert server.heard(0, peer.Open) == [peer.Open(77, 0, 1, ()), peer.Open(0, 9, 1, ())]


@pytest.mark.parametrize("index", [-5, -1, 1, 1 << 63])
def test_a_slice_that_does_not_exist_is_not_open_and_harms_nobody(index: int) -> None:
    server = OneServer()
    server.say(0, peer.Pull(0, index, 1), peer.Ack(0, index, 1), peer.Report(0, index, 1))
    assert server.told[0] == [peer.Open(0, index, 1, ())] * 2
    for rank in (0, 1):
        server.push(rank, 1, array(1, 2, 3, 4))
    assert [values(one.payload) for one in server.sums] == [[2.0, 4.0, 6.0, 8.0]] * 2


@pytest.mark.parametrize("generation", [1, 2])
def test_f2_who_takes_the_place_of_one_that_left_begins_anew_and_holds_nobody_back(
    generation: int,
) -> None:
    """Rank 2 leaves at a fence, and at a later one another process is rank 2, whose connection may
    have the number that the last one's had."""
    frame = 1024 + 256
    server = OneServer(spec(elements=256), workers=3, window=8 * frame, skew=4 * frame)

    def sum_up(version: int, *ranks: int) -> None:
        for rank in ranks:
            number = generation if rank == 2 and version > 23 else 1
            server.push(rank, version, bytearray(1024), generation=number)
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
    server.attach(2, generation)
    first = server.heard(2, peer.Credit)[0]
    assert (first.seen, first.limit) == (0, 8 * frame)
    server.clear()
    for version in range(24, 34):
        sum_up(version, 0, 1, 2)
    assert [one.header.offset for one in server.sums if one.rank == 2][0] == frame
    grants = server.heard(0, peer.Credit)
    assert grants and all(grant.hold - grant.seen >= 3 * frame for grant in grants)


def test_e7_who_takes_the_place_of_one_that_joined_takes_part() -> None:
    server = OneServer()
    server.say(1, peer.Standing())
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
    server.step(Tick())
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
    server.push(0, 1, good, wire="topk:0.01/4096")
    server.push(1, 1, good, wire="topk:0.01/4096")
    assert server.engine.counters["sums"] == 1


def test_a_heartbeat_names_the_ranks_that_open_rounds_wait_for() -> None:
    server = OneServer()
    assert server.engine.state.waiting() == {"rounds": 0, "awaited": {}}
    server.push(0, 1, array(1, 1, 1, 1))
    assert server.engine.state.waiting() == {"rounds": 1, "awaited": {"1": 1}}
    server.push(1, 1, array(1, 1, 1, 1))
    assert server.engine.state.waiting() == {"rounds": 0, "awaited": {}}


def test_bytes_sent_count_on_over_jobs() -> None:
    server = OneServer()
    for rank in (0, 1):
        server.push(rank, 1, array(1, 1, 1, 1))
    server.engine.step(Reset(), 1.0)
    assert server.engine.counters["bytes_out"] == 32
