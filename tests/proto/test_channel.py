"""Channel: frames arrive once, in order and validated, or ProtocolError is raised (C1, I3)."""

import random
from collections import deque

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.proto.channel import HEAD, UnreadableMemory
from gradsum.proto.condensing import EVERYTHING, MIN_PAYLOAD_BYTES, ZERO_ROWS, condense
from gradsum.proto.data import GIVEN, KINDS, PUSH, RELEASE, SUM, Frame, Header
from gradsum.proto.limits import MAX_HEADER, MAX_IN_FLIGHT, MAX_INT, MAX_PACKED, MAX_SLICE
from gradsum.scheduler.transfer.flow_control import RELEASES_PER_FRAME
from tests.proto.channels import PLACE, SHARED, make_channel, make_channels, make_permit

HEADER = Header(PUSH, 1, 3, 1, 9, -5, 2, 0, 0, 2, 1, b"")
PROTECTIONS = pytest.mark.parametrize(
    "options", [{}, {"checksum": True}, {"encrypt": True}], ids=["plain", "checksum", "encrypt"]
)
NUMBERS, WORDS = st.integers(0, MAX_INT), st.integers(0, 2**32 - 1)


def make_frame(payload=b"", grant=(0, 0, 0), releases=b"", **fields):
    header = HEADER._replace(**{"length": len(payload)} | fields)
    return Frame(0, header, memoryview(payload) or None, grant, releases)


FRAMES = st.builds(
    make_frame,
    payload=st.binary(max_size=64),
    grant=st.tuples(NUMBERS, NUMBERS, NUMBERS),
    releases=st.lists(st.builds(RELEASE.pack, WORDS, WORDS, NUMBERS), max_size=3).map(b"".join),
    kind=st.sampled_from(sorted(KINDS)),
    epoch=NUMBERS,
    key=WORDS,
    slice=WORDS,
    version=NUMBERS,
    priority=st.integers(-MAX_INT, MAX_INT),
    exponent=st.integers(-1024, 1024),
    present=NUMBERS,
    mask=st.binary(max_size=MAX_PACKED // 8),
)


def transfer(frame, place=None, **options):
    worker, server = make_channels(**options)
    (received,) = server.decode(*worker.encode(frame, place))
    return received


@PROTECTIONS
@seed(1)
@given(FRAMES)
def test_frames_round_trip_in_both_directions(options, frame):
    worker, server = make_channels(**options)
    assert server.decode(*worker.encode(frame)) == [frame]
    assert worker.decode(*server.encode(frame)) == [frame]


@PROTECTIONS
def test_the_largest_mask_fits_beside_the_most_releases(options):
    releases = RELEASE.pack(1, 2, 3) * RELEASES_PER_FRAME
    frame = make_frame(b"1234", releases=releases, mask=b"\xff" * (MAX_PACKED // 8))
    assert transfer(frame, **options) == frame


@PROTECTIONS
def test_omitted_zeros_are_restored(options):
    frame = make_frame(bytes(MIN_PAYLOAD_BYTES) + b"tail")
    frame.condensed = condense(frame.payload, 2, 1, EVERYTHING)
    received = transfer(frame, **options)
    assert (received.header, bytes(received.payload)) == (frame.header, frame.payload)
    assert received.saved == MIN_PAYLOAD_BYTES - 4


@pytest.mark.parametrize("fault", ["not agreed", "overlong", "empty"])
def test_a_condensed_body_needs_the_agreement_and_is_never_longer(fault):
    worker, server = make_channels(local=fault == "not agreed")
    frame = make_frame(bytes(MIN_PAYLOAD_BYTES))
    sizes = {"not agreed": 4, "overlong": MIN_PAYLOAD_BYTES + 4, "empty": 0}
    frame.condensed = memoryview(bytes(sizes[fault]))
    with pytest.raises(ProtocolError, match="does not match its header or transport"):
        server.decode(*worker.encode(frame))


@PROTECTIONS
def test_only_a_local_peer_may_refer_to_shared_memory(options):
    frame = make_frame(SHARED)
    assert transfer(frame, PLACE, local=True, **options) == frame
    with pytest.raises(ProtocolError, match="in form"):
        transfer(frame, PLACE, **options)
    with pytest.raises(UnreadableMemory):
        transfer(frame, b"elsewhere", local=True, **options)


@pytest.mark.parametrize(
    "fields",
    [
        {"kind": 0},
        {"kind": 99},
        {"length": MAX_SLICE + 1},
        {"kind": SUM, "members": -3},
        {"kind": GIVEN, "members": -3},
        {"releases": bytes(RELEASE.size - 1)},
        {"mask": bytes(MAX_HEADER)},
    ],
)
def test_i3_an_invalid_header_is_refused_before_its_payload_is_read(fields):
    worker, _ = make_channels()
    server = make_channel(make_permit(), server=True, read=lambda *_: pytest.fail("read"))
    with pytest.raises(ProtocolError, match="data header"):
        server.decode(*worker.encode(make_frame(SHARED, **fields), PLACE))


def test_a_push_may_have_a_negative_number_of_members():
    assert transfer(make_frame(members=-3)).header.members == -3


@pytest.mark.parametrize(("payload", "length"), [(b"", 4), (b"123", 4), (b"12345", 4), (b"1", 0)])
def test_a_payload_must_have_the_length_in_its_header(payload, length):
    with pytest.raises(ProtocolError, match=f"with {len(payload)} bytes"):
        transfer(make_frame(payload, length=length))


def test_a_truncated_head_is_refused():
    _, head, body = make_channels()[0].encode(make_frame(b"1234", mask=bytes(RELEASE.size)))
    for end in range(len(head)):
        with pytest.raises(ProtocolError):
            make_channels()[1].decode(0, head[:end], body)


def flip_bit(raw, bit):
    changed = bytearray(raw)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def test_a_checksum_detects_every_wrong_bit_and_its_own_absence():
    frame = make_frame(b"12345")
    worker, server = make_channels(checksum=True)
    _, head, body = worker.encode(frame)
    damaged = [(flip_bit(head, bit), body) for bit in range(8 * len(head))]
    damaged += [(head, memoryview(flip_bit(body, bit))) for bit in range(8 * len(body))]
    for message in [*damaged, (head, None), (head[: HEAD.size], body)]:
        with pytest.raises(ProtocolError, match="checksum"):
            server.decode(0, *message)


def mutate(rng, raw):
    at = rng.randrange(len(raw))
    noise = rng.randbytes(rng.choice((1, 4, RELEASE.size, MAX_HEADER)))
    flipped = flip_bit(raw, 8 * at + rng.randrange(8))
    return rng.choice((flipped, flipped, raw[:at], raw + noise, raw[:at] + noise + raw[at:], noise))


@PROTECTIONS
def test_a_mutated_message_is_well_formed_or_a_protocol_error(options):
    rng, accepted = random.Random(2), 0
    for _ in range(1500):
        sparse = make_frame(b"1" + bytes(MIN_PAYLOAD_BYTES), mask=b"\5")
        sparse.condensed = condense(sparse.payload, 2, 1, ZERO_ROWS)
        sent = rng.choice([(sparse,), (make_frame(b"1234"),), (make_frame(SHARED), PLACE)])
        worker, server = make_channels(local=sent[0] is not sparse, **options)
        parts = list(map(bytes, worker.encode(*sent)[1:]))
        part = rng.randrange(2)
        parts[part] = mutate(rng, parts[part])
        try:
            (frame,) = server.decode(0, parts[0], memoryview(parts[1]))
        except ProtocolError:
            continue
        accepted += 1
        assert frame.header.kind in KINDS
        assert len(frame.payload or b"") == frame.header.length <= MAX_SLICE
        assert len(frame.releases) % RELEASE.size == 0
    assert (accepted == 0) if options else (accepted > 100)


def stripe(rng, channel, connections):
    """Return 60 frames, and the messages that each connection carries."""
    frames = [make_frame(rng.randbytes(rng.randrange(100)), version=v) for v in range(60)]
    streams = [deque() for _ in range(connections)]
    for message in map(channel.encode, frames):
        streams[message[0]].append(message)
    return frames, streams


def deliver(rng, channel, streams, received):
    """Decode the messages of connections that have random speeds."""
    choices = [stream for stream in streams for _ in range(rng.choice((1, 10)))]
    while any(streams):
        received += channel.decode(*rng.choice(list(filter(None, choices))).popleft())


@PROTECTIONS
@pytest.mark.parametrize("connections", [1, 2, 5])
def test_c1_striped_frames_arrive_in_order(options, connections):
    for rng in map(random.Random, range(20)):
        worker, server = make_channels(connections, **options)
        (frames, streams), received = stripe(rng, worker, connections), []
        deliver(rng, server, streams, received)
        assert received == frames


@PROTECTIONS
@pytest.mark.parametrize("connections", [1, 3])
@pytest.mark.parametrize("fault", ["lost", "repeated", "swapped"])
def test_c1_a_fault_in_one_stream_is_detected_and_no_frame_is_skipped(options, connections, fault):
    for rng in map(random.Random, range(20)):
        worker, server = make_channels(connections, **options)
        (frames, streams), received = stripe(rng, worker, connections), []
        stream, at = rng.choice(streams), rng.randrange(8)
        if fault == "lost":
            del stream[at]
        elif fault == "repeated":
            stream.insert(at + rng.randrange(4), stream[at])
        else:
            stream[at], stream[at + 1] = stream[at + 1], stream[at]
        with pytest.raises(ProtocolError):
            deliver(rng, server, streams, received)
        assert received == frames[: len(received)]


def test_stripes_are_balanced_by_bytes():
    worker, loads = make_channels(2)[0], [0, 0]
    for nbytes in [10_000, 4] * 50:
        index, head, body = worker.encode(make_frame(bytes(nbytes)))
        loads[index] += len(head) + len(body)
    assert abs(loads[0] - loads[1]) <= 10_000 + HEAD.size


def test_frames_that_wait_for_a_stalled_connection_are_limited():
    worker, server = make_channels(2)
    messages = [worker.encode(make_frame())[1:] for _ in range(MAX_IN_FLIGHT + 1)]
    for message in messages[1:-1]:
        assert server.decode(1, *message) == []
    with pytest.raises(ProtocolError, match="expected 1"):
        server.decode(1, *messages[-1])


@pytest.mark.parametrize("second", [0, 2], ids=["repeated", "lost"])
def test_c1_control_messages_are_numbered(second):
    worker, server = make_channels()
    envelopes = [peer.decode_envelope(worker.encode_records(7, [peer.Ping()])) for _ in range(3)]
    server.check_sequence(envelopes[0])
    with pytest.raises(ProtocolError, match="expected 2"):
        server.check_sequence(envelopes[second])


def test_a_header_reads_well_in_a_log():
    assert str(HEADER._replace(length=4096)) == "PUSH k3.1 v9 e1 4096B prio -5"
