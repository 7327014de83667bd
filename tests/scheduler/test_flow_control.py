"""Links: grants and releases reach the peer in time, and stalls are detected (F1, F2, F4, C2)."""

import math
import random
from collections import deque

import numpy as np
import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.proto.condensing import MIN_PAYLOAD_BYTES, find_level
from gradsum.proto.data import PUSH, RELEASE, Frame, Header
from gradsum.proto.limits import MAX_CONTROL, MAX_INT, PROTOCOL
from gradsum.scheduler.transfer.bandwidth import MAX_TIMEOUT, MIN_TIMEOUT
from gradsum.scheduler.transfer.credit import ACTIVE, FRAME_COST, Bounds
from gradsum.scheduler.transfer.flow_control import (
    GRANT_DELAY,
    PING_GAP,
    RECORDS_PER_ENVELOPE,
    RELEASE_DELAY,
    RELEASES_PER_FRAME,
    STREAM_DELAY,
    Links,
)
from gradsum.scheduler.transfer.queue_presets import DEFAULT_SCHEDULE
from tests.kernels.payloads import needs_kernels

PAYLOAD = memoryview(b"x" * 100)
COST = len(PAYLOAD) + FRAME_COST
WINDOW = 64 * COST
ENTRY = RELEASE.pack(1, 2, 3)


def build(number, payload):
    """Items are payloads; None is an obsolete item."""
    if payload is None:
        return None
    return Frame(number, Header(PUSH, 1, 0, 0, 1, 0, 2, 0, len(payload), 2, 1, b""), payload)


def connect(links, number=0, credit=WINDOW, local=False):
    """Open a connection and exchange its first grants."""
    links.restart(number, connected=True, local=local, condensing=find_level(not local))
    links.apply_grant(number, (0, credit, credit))
    links.drain(0.0)


def make_links(peers=1, window=WINDOW, skew=None, local=False):
    links = Links(build, Bounds(window, skew), DEFAULT_SCHEDULE, is_server=skew is not None)
    for number in range(peers):
        connect(links, number, window, local)
    return links


def send(links, *payloads, now=1.0):
    for payload in payloads:
        links.queue.push(0, 0, payload)
    return links.transmit(now)


def drain(links, now, kind):
    """Return the records of one kind for peer 0."""
    links.transmit(now)
    return [record for record in links.drain(now).get(0, ()) if type(record) is kind]


def test_f1_a_connection_begins_with_a_grant_and_sends_nothing_before_the_peers():
    links = make_links(0)
    links.restart(0, connected=False)
    links.tell(0, peer.Ping())
    links.release((0, 7), ENTRY, True)
    assert (send(links, PAYLOAD), links.drain(1.0), links.due) == ([], {}, math.inf)
    links.restart(0, connected=True)
    assert (links.transmit(1.0), links.drain(1.0)) == ([], {0: [peer.Credit(0, WINDOW, WINDOW)]})
    links.apply_grant(0, (0, 1, 1))
    assert [frame.payload for frame in links.transmit(1.0)] == [PAYLOAD]


def test_f4_feedback_rides_on_a_data_frame_and_needs_no_control_message():
    links = make_links()
    links.receive(build(0, PAYLOAD), 1.0)
    links.release((0,), ENTRY, False)
    (frame,) = send(links, PAYLOAD)
    assert (frame.grant, frame.releases) == ((COST, COST + WINDOW, COST + WINDOW), ENTRY)
    assert (links.drain(1.0), links.due) == ({}, math.inf)


def test_f4_a_grant_goes_alone_within_its_delay_and_only_once():
    links = make_links()
    links.receive(build(0, PAYLOAD), 1.0)
    grants = drain(links, 1.0, peer.Credit)
    assert grants or links.due <= 1.0 + GRANT_DELAY
    grants += drain(links, 1.0 + GRANT_DELAY, peer.Credit)
    assert grants == [(COST, COST + WINDOW, COST + WINDOW)]
    assert (links.drain(100.0), links.due) == ({}, math.inf)


def test_f1_a_sender_without_credit_gets_a_grant_at_once():
    links = make_links(window=COST)
    links.receive(build(0, PAYLOAD), 1.0)
    assert drain(links, 1.0, peer.Credit) == [(COST, 2 * COST, 2 * COST)]


def test_f1_a_frame_without_credit_is_a_fault():
    links = make_links(window=COST)
    links.receive(build(0, PAYLOAD), 1.0)
    with pytest.raises(ProtocolError, match="flow control"):
        links.receive(build(0, PAYLOAD), 1.0)


def test_f1_credit_that_was_granted_stays_valid_when_later_grants_shrink():
    links = make_links()
    links.resize(len(PAYLOAD), 1)
    links.drain(1.0)
    for _ in range(WINDOW // COST):
        links.receive(build(0, PAYLOAD), 1.0)
    assert drain(links, 1.0, peer.Credit) == [(WINDOW, WINDOW + COST, WINDOW + COST)]


def test_f1_an_acknowledgement_of_unsent_bytes_is_a_fault():
    links, frame = make_links(), build(0, PAYLOAD)
    frame.grant = (1, WINDOW, WINDOW)
    with pytest.raises(ProtocolError, match="flow control"):
        links.receive(frame, 1.0)
    with pytest.raises(ProtocolError, match="0 were sent"):
        links.apply_grant(0, frame.grant)


def test_f1_an_obsolete_item_takes_no_credit():
    assert len(send(make_links(window=2 * COST), PAYLOAD, None, PAYLOAD, PAYLOAD)) == 2


def test_f2_a_hold_ends_without_any_event():
    links = make_links(2, skew=COST)
    links.receive(build(1, PAYLOAD), 1.0)
    links.by_peer[0].inflow.progress = COST
    links.receive(build(0, PAYLOAD), 1.0)
    assert send(links, PAYLOAD)[0].grant == (COST, COST, COST + WINDOW)
    now = 1.0
    while not (grants := drain(links, now, peer.Credit)):
        assert now < links.due <= 1.0 + 2 * ACTIVE
        now = links.due
    assert grants == [(COST, COST + WINDOW, COST + WINDOW)]


@pytest.mark.parametrize("is_server", [False, True])
@pytest.mark.parametrize(
    ("peers", "rate", "is_streaming", "delay"),
    [
        (8, 1e6, True, 0.16),  # two slices to each peer
        (2, 1e6, True, RELEASE_DELAY),
        (64, 1e6, True, STREAM_DELAY),
        (8, 1e6, False, RELEASE_DELAY),
        (8, 0.0, True, RELEASE_DELAY),
    ],
)
def test_f4_feedback_waits_for_the_rarer_frames_of_many_peers(
    is_server, peers, rate, is_streaming, delay
):
    links = Links(build, Bounds(WINDOW), DEFAULT_SCHEDULE, is_server=is_server)
    for number in range(peers):
        connect(links, number)
    links.uplink.rate = rate
    links.resize(10_000)
    if is_server or is_streaming:
        links.receive(build(0, PAYLOAD), 1.0)
    if is_server:
        links.expect_frames(int(is_streaming))
    elif is_streaming:
        links.queue.push(0, 0, PAYLOAD)
    links.release((0,), ENTRY, False)
    assert (links.drain(1.0), links.due) == ({}, pytest.approx(1.0 + delay))
    assert links.drain(links.due)[0][1:] == [peer.Release(ENTRY)]


def test_f4_releases_wait_for_a_frame_until_their_delay_unless_urgent():
    links = make_links()
    for now in (1.0, 1.0 + RELEASE_DELAY / 2):
        links.release((0,), ENTRY, False)
        assert (links.drain(now), links.due) == ({}, 1.0 + RELEASE_DELAY)
    assert drain(links, links.due, peer.Release) == [(2 * ENTRY,)]
    links.release((0,), ENTRY, True)
    assert drain(links, 2.0, peer.Release) == [(ENTRY,)]


def test_what_exceeds_a_frame_or_an_envelope_follows_at_once():
    links, count = make_links(), RECORDS_PER_ENVELOPE + RELEASES_PER_FRAME + 1
    reports = [peer.Report(key, MAX_INT, MAX_INT, MAX_INT) for key in range(count)]
    for report in reports:
        links.tell(0, report)
        links.release((0,), ENTRY, False)
    assert send(links, PAYLOAD)[0].releases == ENTRY * RELEASES_PER_FRAME
    records = links.drain(1.0)[0]
    assert len(peer.encode_envelope(peer.Envelope(PROTOCOL, 1, 1, records))) <= MAX_CONTROL
    assert links.due == 1.0
    records += links.drain(1.0)[0]
    assert [each for each in records if type(each) is peer.Report] == reports
    releases = [each.entries for each in records if type(each) is peer.Release]
    assert releases == [ENTRY * RECORDS_PER_ENVELOPE, ENTRY]


def test_c5_a_new_epoch_drops_what_is_queued_but_keeps_pings_and_offsets():
    links = make_links()
    send(links, PAYLOAD)
    links.queue.push(0, 0, PAYLOAD)
    links.tell(0, peer.Pull(1, 2, 3))
    links.tell(0, peer.Ping())
    links.release((0,), ENTRY, True)
    links.clear()
    assert links.transmit(1.0) == []
    assert set(map(type, links.drain(1.0)[0])) - {peer.Credit} == {peer.Ping}
    assert links.queue.in_flight == COST


def test_a_removed_peer_leaves_nothing_behind():
    links = make_links(window=COST)
    send(links, PAYLOAD, PAYLOAD)
    links.tell(0, peer.Ping())
    links.remove(0)
    assert (links.transmit(1.0), links.drain(1.0), links.queue.in_flight) == ([], {}, 0)


def test_nothing_is_sent_during_a_pause():
    links = make_links()
    links.queue.push(0, 0, PAYLOAD)
    assert links.transmit(1.0, paused=True) == []
    assert len(links.transmit(1.0)) == 1
    assert (links.drain(1.0), links.due) == ({}, math.inf)


@pytest.mark.parametrize("local", [False, True])
def test_a_sum_is_condensed_once_for_all_readers_and_never_in_shared_memory(local):
    payload, links = memoryview(bytes(MIN_PAYLOAD_BYTES)), make_links(3, skew=WINDOW, local=local)
    for number in range(3):
        links.queue.push(number, 0, payload)
    first, *others = (frame.condensed for frame in links.transmit(1.0))
    assert others[0] is others[1] is first
    assert first is None if local else len(first) == 4
    assert links.savings.totals[0] == (3 * len(payload) if local else 12)
    assert links.plain_bytes_sent == 3 * len(payload)


def draw_gradient(nbytes):
    numbers = np.random.default_rng(0).standard_normal(nbytes // 4, "f4")
    return memoryview((numbers.view("u4") & 0xFFFF0000).tobytes())


def run_link(payload, rate):
    """Send a payload again and again over a link of this rate, and return the sender."""
    links, now = make_links(window=1 << 30), 0.0
    links.resize(len(payload))
    for _ in range(40):
        sizes = [len(frame.condensed) + FRAME_COST for frame in send(links, payload, now=now)]
        now += sum(sizes) / rate
        sent = links.by_peer[0].lane.sent
        links.apply_grant(0, (sent, sent + WINDOW, sent + WINDOW))
        assert (len(sizes), links.queue.in_flight) == (1, 0)
        links.queue.push(0, 0, None)  # a queue keeps the sample running
    return links


@needs_kernels
def test_the_rate_and_the_ratio_count_the_bytes_on_the_link():
    links = run_link(draw_gradient(1 << 20), 25e6)
    assert links.uplink.rate == pytest.approx(25e6)
    assert links.savings.totals[0] / links.plain_bytes_sent == pytest.approx(11.3 / 32, rel=0.01)
    assert links.describe()["ratio"] == pytest.approx(11.3 / 32, rel=0.03)


@needs_kernels
@pytest.mark.parametrize("is_server", [False, True])
@pytest.mark.parametrize("rate", [25e6, 1e9, 2e9, 12.5e9])
def test_condensing_depends_neither_on_the_rate_nor_on_earlier_payloads(rate, is_server):
    links = make_links(window=1 << 30, skew=1 << 30 if is_server else None)
    links.uplink.rate = rate
    full = memoryview(np.random.default_rng(0).standard_normal(2048, "f4").tobytes())
    for _ in range(33):
        assert 6900 < len(send(links, full)[0].condensed) < 7100
        assert len(send(links, draw_gradient(8192))[0].condensed) < 3000
    assert len(send(links, memoryview(bytes(8192)))[0].condensed) == 4


def test_zeros_change_neither_the_rate_nor_the_ratio():
    links = run_link(memoryview(bytes(800_000) + bytes(draw_gradient(200_000))), 25e3)
    assert (links.uplink.rate, links.savings.ratio) == (0.0, 1.0)


@needs_kernels
def test_the_window_has_the_size_of_a_push_once_it_is_known():
    def build_push(number, payload):
        frame = build(number, payload)
        frame.awaits_sum = True
        return frame

    links = Links(build_push, Bounds(WINDOW), DEFAULT_SCHEDULE, is_server=False)
    connect(links)
    (frame,) = send(links, draw_gradient(8192))
    assert (links.queue.unanswered, links.savings.totals[0]) == (8192 + FRAME_COST, 0)
    size = len(frame.condensed)
    links.transmit(1.0)
    assert links.queue.unanswered == links.queue.in_flight == size + FRAME_COST
    assert (links.savings.totals[0], links.by_peer[0].lane.sent) == (size, 8192 + FRAME_COST)


def time_until_fault(links):
    """Deliver pings, and return the seconds until the progress timer expires, if it does."""
    for ping in range(int(8 * MAX_TIMEOUT / PING_GAP)):
        try:
            links.check_progress(0, 1.0 + ping * PING_GAP / 2)
        except ProtocolError:
            return ping * PING_GAP / 2
    return None


def test_c2_the_timer_runs_only_while_bytes_are_unacknowledged():
    links = make_links()
    assert time_until_fault(links) is None
    send(links, PAYLOAD)
    links.check_progress(0, 1.0)
    links.apply_grant(0, (COST, WINDOW, WINDOW))
    assert time_until_fault(links) is None


def test_c2_the_timeout_grows_while_connections_stall_and_returns_after_progress():
    links = make_links()
    for factor, progress in ((1, False), (2, False), (1, True)):
        connect(links)
        if progress:
            send(links, PAYLOAD)
            links.apply_grant(0, (COST, WINDOW, WINDOW))
            links.check_progress(0, 1.0)
        send(links, PAYLOAD)
        assert 0 < time_until_fault(links) - factor * links.uplink.timeout(COST) <= PING_GAP


def test_c2_slow_progress_is_no_stall():
    links = make_links()
    send(links, *[PAYLOAD] * 20)
    for ping in range(40):
        links.apply_grant(0, (ping // 2 * COST, WINDOW, WINDOW))
        links.check_progress(0, 1.0 + ping * MIN_TIMEOUT / 2)
    assert links.queue.in_flight == COST


def test_c2_the_silence_of_a_busy_peer_does_not_count():
    links = make_links()
    send(links, PAYLOAD)
    links.check_progress(0, 1.0)
    links.check_progress(0, 100 * MAX_TIMEOUT)
    assert links.by_peer[0].stalled_for == PING_GAP


@pytest.mark.parametrize("seed", range(30))
def test_everything_arrives_however_data_and_control_overtake_each_other(seed):
    """An end runs only when a message arrives or ``due`` has come: there are no heartbeats."""
    rng, now = random.Random(seed), 1.0
    window = rng.choice((1, 3 * COST, WINDOW))
    ends = [make_links(window=window), make_links(window=window)]
    sent = [[rng.randbytes(rng.randrange(2000)) for _ in range(rng.choice((0, 80)))] for _ in ends]
    received, released = [[], []], [b"", b""]
    streams = {(end, kind): deque() for end in (0, 1) for kind in ("data", "control")}

    def flush(end):
        streams[1 - end, "data"] += ends[end].transmit(now)
        streams[1 - end, "control"] += ends[end].drain(now).get(0, ())

    for end, links in enumerate(ends):
        links.queue.window = rng.choice((None, 0, 2 * COST))
        for payload in sent[end]:
            links.queue.push(0, 0, memoryview(payload))
        flush(end)
    for _ in range(10_000):
        if busy := [key for key, stream in streams.items() if stream]:
            end, kind = rng.choice(busy)
            links, message = ends[end], streams[end, kind].popleft()
            if kind == "data":
                links.receive(message, now)
                links.release((0,), ENTRY, False)
                received[1 - end].append(bytes(message.payload))
                released[end] += message.releases
            elif type(message) is peer.Credit:
                links.apply_grant(0, message)
            else:
                released[end] += message.entries
            if rng.random() < 0.05:
                links.resize(rng.randrange(2000), rng.randrange(1, 9))
        else:
            now, end = min((links.due, end) for end, links in enumerate(ends))
            if now == math.inf:
                break
        flush(end)
    assert (received, now) == (sent, math.inf)
    assert released == [ENTRY * len(payloads) for payloads in sent]
    assert [links.queue.in_flight for links in ends] == [0, 0]


def test_a_round_trip_that_a_busy_peer_has_prolonged_is_corrected_and_forgotten():
    links = make_links(peers=2)
    links.record_latency(0, 0.5)
    links.record_latency(1, 0.001)
    assert links.describe()["trip"] == 0.5
    send(links, PAYLOAD, now=1.0)
    links.apply_grant(0, (COST, WINDOW, WINDOW))
    links.transmit(1.25)
    assert links.uplink.latency == 0.25
    links.remove(0)
    assert links.uplink.latency == 0.001
