"""The C extension's pump: deferred work, decryption on arrival, batches, and hostile input."""

import ctypes
import gc
import os
import random
import signal
import threading
import time
import weakref

import numpy as np
import pytest
import zmq

from gradsum.proto import data, kernels, sealing
from gradsum.proto.channel import HEAD
from gradsum.proto.ciphers import TAG_BYTES, create_sealer
from gradsum.proto.sealing import Checksum, Cipher, CorruptFrame
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.pump import NativePoller, create_poller
from gradsum.proto.transport.sockets import DATA_LIMIT, bind_router, new_context, new_dealer
from tests.kernels.gradients import draw_payload
from tests.kernels.payloads import condense, needs_kernels
from tests.proto.channels import CIPHERS

pytestmark = needs_kernels

SECRET = bytes(range(32))
TIMEOUT = 30.0
SIZES = (0, 1, 15, 16, 17, 8175, 8176, 8191, 8192, 65536, 65537, 300_001)


class Link:
    """A pipe of a deferring poller, as a worker has it, and a plain ROUTER as its peer.

    With ``inproc``, a message has arrived when its send returns.
    """

    def __init__(self, inproc=False, defers=True, threads=0):
        self.context, self.wake = new_context(), os.eventfd(0, os.EFD_NONBLOCK)
        self.poller = create_poller(self.wake, defers=defers, threads=threads)
        assert type(self.poller) is NativePoller
        self.peer, self.address = bind_router(self.context, "127.0.0.1", 0, max_message=DATA_LIMIT)
        self.peer.rcvtimeo = int(1000 * TIMEOUT)
        socket = new_dealer(self.context, max_message=DATA_LIMIT, heartbeat=0)
        self.pipe = Pipe(socket, self.poller, self.address, frames=True)
        if inproc:
            self.peer.bind("inproc://peer")
        socket.connect("inproc://peer" if inproc else self.address.endpoint)
        self.pipe.send(b"hello")
        self.poller.flush()
        self.route = self.peer.recv_multipart()[0]

    def answer(self, *parts):
        self.peer.send_multipart([self.route, *(part for part in parts if part is not None)])

    def receive(self, **batch):
        deadline = time.monotonic() + TIMEOUT
        while self.pipe.socket not in self.poller.poll(1000, **batch):
            assert time.monotonic() < deadline
        return self.pipe.receive()

    def close(self):
        if not self.pipe.closed:
            self.pipe.close()
        self.context.destroy(0)
        self.poller.close()
        os.close(self.wake)


@pytest.fixture(params=[0, 3], ids="{} threads".format)
def threads(request):
    return request.param


@pytest.fixture
def link(request, threads):
    kind = getattr(request, "param", "tcp")
    link = Link(inproc=kind == "inproc", defers=kind != "immediate", threads=threads)
    yield link
    link.close()


@pytest.fixture(params=CIPHERS)
def create_ends(link, request):
    """Return a function that creates a Cipher of the pump, and one of the Python package."""
    sealers = link.poller.create_sealer
    assert type(sealers(request.param)) is not type(create_sealer(request.param))
    return lambda: (Cipher(SECRET, request.param, sealers), Cipher(SECRET, request.param))


def make_head(priority):
    return HEAD.pack(data.SUM, 1, 2, 3, 4, priority, *[0] * 11)


def test_sealed_bodies_equal_those_of_the_python_package(link, create_ends):
    (ours, reference), rng = create_ends(), random.Random(0)
    messages = [(rng.randbytes(size % 99), memoryview(rng.randbytes(size))) for size in SIZES]
    for message in messages:
        assert link.pipe.send(*ours.seal(*message))
    link.poller.poll(0)
    for message in messages:
        assert link.peer.recv_multipart()[1:] == list(map(bytes, reference.seal(*message)))


@pytest.mark.parametrize("budget", [1, 5, 1 << 34])
def test_bodies_are_decrypted_on_arrival_across_renewals_of_the_key(
    link, create_ends, monkeypatch, budget
):
    monkeypatch.setattr(sealing, "REKEY_MESSAGES", budget)
    (receiver, sender), rng = create_ends(), random.Random(1)
    bodies, opened, ahead = [rng.randbytes(size) for size in SIZES * 3], [], 0
    for body in bodies:
        link.answer(*sender.seal(b"head", memoryview(body)))
    while len(opened) < len(bodies):
        link.pipe.expect(receiver.state)
        for _, head, body in link.receive():
            ahead += body.obj.unsealed > 0
            opened.append(bytes(receiver.unseal(head, body)[1] or b""))
    assert opened == bodies
    assert ahead == len(bodies) if budget > 1 << 30 else 0 < ahead < len(bodies)


@pytest.mark.parametrize("seed", range(4))
def test_no_altered_message_is_accepted(link, create_ends, seed):
    """Fuzzes the parts of messages. A second look at a rejected body must not accept it either."""
    rng = random.Random(seed)
    for _ in range(150):
        receiver, sender = create_ends()
        plain = memoryview(rng.randbytes(rng.choice(SIZES[:8])))
        head, body = map(bytearray, sender.seal(rng.randbytes(rng.randrange(1, 100)), plain))
        victim, parts = rng.choice((head, body)), [head, body]
        match rng.randrange(6):
            case 0:
                victim[rng.randrange(len(victim))] ^= 1 << rng.randrange(8)
            case 1:
                del victim[rng.randrange(len(victim)) :]
            case 2:
                victim += rng.randbytes(rng.randrange(1, 40))
            case 3:
                parts.pop()
            case 4:
                parts += [body] * rng.randrange(1, 4)
            case 5:
                parts = sender.seal(bytes(head), plain)  # the one before it is missing
        if rng.random() < 0.8:
            link.pipe.expect(receiver.state)
        link.answer(*parts)
        ((_, head, body),) = link.receive(batch_end=0.0, priority=rng.randrange(-9, 9))
        with pytest.raises(CorruptFrame):
            receiver.unseal(head, body)


def test_a_replayed_message_that_was_decrypted_on_arrival_is_rejected(link, create_ends):
    receiver, sender = create_ends()
    link.pipe.expect(receiver.state)
    link.answer(*sender.seal(b"head", memoryview(b"body")))
    ((_, head, body),) = link.receive()
    assert receiver.unseal(head, body) == (b"head", b"body")
    with pytest.raises(CorruptFrame):
        receiver.unseal(head, body)


def test_large_writes_wait_for_the_poll_and_precede_later_sends(link):
    poller, source = link.poller, np.arange(50_000, dtype="f4")
    out, small = np.zeros(100_000, "f4"), np.zeros(4, "f4")
    poller.defer_writes(kernels.native.copy, small, 0, source[:4])
    assert small.tolist() == [0, 1, 2, 3]
    poller.defer_writes(kernels.native.copy, out, 0, source)
    poller.defer_writes(kernels.native.divide, out, source.nbytes, source, kernels.FLOAT32, 4)
    link.pipe.send(b"head", out.data.cast("B"))
    assert not out.any()
    kernels.native.copy(direct := np.zeros_like(source), 0, source)
    assert np.array_equal(direct, source), "other calls are not deferred"
    poller.poll(0)
    assert link.peer.recv_multipart()[2] == np.concatenate([source, source / 4]).tobytes()
    with pytest.raises(ValueError, match="do not fit"):
        poller.defer_writes(kernels.native.copy, small, 0, source)


@pytest.mark.parametrize(("nbytes", "is_written"), [(1 << 20, True), (3 << 20, False)])
def test_only_short_writes_are_finished_with_the_gil(link, nbytes, is_written):
    out = np.ones(nbytes, "u1")
    link.poller.defer_writes(kernels.native.copy, out, 0, bytes(nbytes))
    assert link.poller.finish_writes() == is_written == (not out.any())
    link.poller.poll(0)
    assert link.poller.finish_writes() and not out.any()


def test_a_sent_buffer_is_kept_until_it_is_sent_and_then_released(link):
    references = []
    for number in range(200):
        array = np.full(20_000, number, "u1")
        references.append(weakref.ref(array))
        link.pipe.send(b"head", array.data)
        if number % 7 == 0:
            link.poller.poll(0)
    del array
    link.poller.poll(0)
    for number in range(200):
        assert link.peer.recv_multipart()[2] == bytes([number]) * 20_000
    deadline = time.monotonic() + TIMEOUT
    while any(reference() is not None for reference in references):
        assert time.monotonic() < deadline
        link.poller.poll(1)


def test_closing_releases_the_work_that_is_still_queued(link):
    array, poller = np.ones(100_000, "u1"), create_poller(defers=True)
    reference = weakref.ref(array)
    poller.defer_writes(kernels.native.copy, array, 0, bytes(100_000))
    poller.create_sealer(CIPHERS[0]).seal(bytes(16), 1, b"head", array)
    poller.close()
    assert array.all()
    del array
    gc.collect()
    assert reference() is None
    with pytest.raises(RuntimeError, match="closed"):
        poller.poll(0)


def draw_gradient(nbytes, kind="autocast"):
    return draw_payload(np.random.default_rng(nbytes), nbytes, 4, kind)


def create_condenser(bits):
    return kernels.native.Condenser(bits, 4, 1, int(0.98 * bits.nbytes))


@pytest.mark.parametrize("link", ["tcp", "immediate"], indirect=True)
@pytest.mark.parametrize("protection", [*CIPHERS, "checksum", "none"])
@pytest.mark.parametrize("kind", ["autocast", "noise"])
def test_a_condenser_arrives_as_its_bytes(link, protection, kind):
    ours = theirs = Checksum() if protection == "checksum" else None
    if protection in CIPHERS:
        ours = Cipher(SECRET, protection, link.poller.create_sealer)
        theirs = Cipher(SECRET, protection)
    payloads = [draw_gradient(nbytes, kind) for nbytes in (4096, 8191, 30_000, 300_001)]
    condensers = [create_condenser(bits) for bits in payloads]
    len(condensers[2])  # one has been read before
    for number, condenser in enumerate(condensers):
        message = b"head %d" % number, condenser
        assert link.pipe.send(*(ours.seal(*message) if ours else message))
    link.poller.poll(0)
    for number, (bits, condenser) in enumerate(zip(payloads, condensers, strict=True)):
        body = bits.tobytes() if kind == "noise" else condense(bits, 4)
        message = b"head %d" % number, memoryview(body)
        found = link.peer.recv_multipart()[1:]
        assert found == list(map(bytes, theirs.seal(*message) if theirs else message))
        assert condenser.size == len(body)
        if protection in CIPHERS:
            assert len(found[1]) == len(body) + TAG_BYTES
            assert not any(body[at : at + 16] in found[1] for at in range(0, len(body) - 16, 4001))
        assert np.array_equal(bits, draw_gradient(bits.nbytes, kind))


@pytest.mark.parametrize("is_sealed", [False, True])
def test_only_the_pump_reads_a_condenser_that_it_has_taken(link, create_ends, is_sealed):
    (ours, theirs), bits = create_ends(), draw_gradient(100_000)
    condenser = create_condenser(bits)
    message = (b"head", memoryview(condense(bits, 4)))

    def assert_unreadable():
        for read in (bytes, len, lambda body: create_ends()[0].seal(b"head", body)):
            with pytest.raises(BufferError):
                read(condenser)

    if is_sealed:
        assert ours.seal(b"head", condenser)[1] is condenser
        assert_unreadable()
        message = theirs.seal(*message)
    link.pipe.send(b"head", condenser)
    assert condenser.size == 0
    for _ in ("queued", "sent"):
        assert_unreadable()
        with pytest.raises(BufferError):
            link.pipe.send(b"again", condenser)
        link.poller.poll(0)
    link.pipe.send(b"end")
    link.poller.poll(0)
    assert link.peer.recv_multipart()[1:] == list(map(bytes, message))
    assert link.peer.recv_multipart()[1:] == [b"end"]


@pytest.mark.parametrize("link", ["tcp", "immediate"], indirect=True)
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("cipher", CIPHERS)
def test_a_kept_body_has_the_sealed_bytes_and_can_be_sent_again(link, cipher, is_shared):
    ours, reference = Cipher(SECRET, cipher, link.poller.create_sealer), Cipher(SECRET, cipher)
    bits = np.ones(100_000, np.float32).view(np.uint8)
    expected = bytes(reference.seal(b"head", memoryview(bytes(create_condenser(bits))))[1])
    condenser = kernels.native.Condenser(bits, 4, 1, int(0.98 * bits.nbytes), is_shared)
    kept = link.pipe.send_and_keep(*ours.seal(b"head", condenser))
    link.poller.flush()
    bits[:] = 0
    assert link.peer.recv_multipart()[2] == expected
    link.pipe.send(b"head", memoryview(kept))
    link.poller.flush()
    assert link.peer.recv_multipart()[2] == bytes(kept) == expected
    with pytest.raises(ValueError, match="no body"):
        link.pipe.send_and_keep(b"head", None)


def test_a_condenser_reads_its_payload_after_the_writes_that_precede_it(link):
    bits = draw_gradient(100_000)
    out = np.zeros_like(bits)
    link.poller.defer_writes(kernels.native.copy, out, 0, bits)
    link.pipe.send(b"head", create_condenser(out))
    link.poller.poll(0)
    assert link.peer.recv_multipart()[2] == condense(bits, 4)


@pytest.mark.parametrize("meanwhile", ["nothing", "expanded", "dropped", "expanded and dropped"])
def test_deferred_writes_expand_a_condensed_payload(link, meanwhile):
    bits = draw_gradient(200_004).view("f4")
    body = np.frombuffer(condense(bits, 4), "u1").copy()
    condensed, reference = kernels.native.Condensed(body, bits.nbytes), weakref.ref(body)
    del body
    out = np.zeros((2, bits.size), "f4")
    link.poller.defer_writes(kernels.native.copy, out, 0, condensed)
    link.poller.defer_writes(kernels.native.divide, out, bits.nbytes, condensed, kernels.FLOAT32, 3)
    if "expanded" in meanwhile:
        assert bytes(condensed) == bits.tobytes()
    if "dropped" in meanwhile:
        del condensed
    assert not out.any() and reference() is not None
    link.poller.poll(0)
    assert out.tobytes() == bits.tobytes() + (bits / 3).tobytes()
    assert (reference() is None) == (meanwhile != "nothing")


class MallocInfo(ctypes.Structure):
    _fields_ = (("counts", ctypes.c_size_t * 10),)


def count_allocated_bytes():
    """Return the bytes that glibc's malloc has handed out, or 0 with another allocator."""
    if (read := getattr(ctypes.CDLL(None), "mallinfo2", None)) is None:
        return 0
    read.restype = MallocInfo
    counts = read().counts
    return counts[4] + counts[7]  # hblkhd and uordblks


@pytest.mark.parametrize("is_flushed", [False, True])
def test_closing_frees_condensers_and_condensed_payloads(is_flushed):
    bits, references = draw_gradient(1 << 20), []
    body, before = np.frombuffer(condense(bits, 4), "u1"), count_allocated_bytes()
    link = Link(inproc=True)
    cipher = Cipher(SECRET, CIPHERS[0], link.poller.create_sealer)
    for _ in range(12):
        arrays = [bits[:], bits[:], bits[:], body[:], np.zeros_like(bits)]
        references += map(weakref.ref, arrays)
        link.pipe.send(b"head", create_condenser(arrays[0]))
        link.pipe.send(*cipher.seal(b"head", create_condenser(arrays[1])))
        cipher.seal(b"never sent", create_condenser(arrays[2]))
        condensed = kernels.native.Condensed(arrays[3], bits.nbytes)
        link.poller.defer_writes(kernels.native.copy, arrays[4], 0, condensed)
        assert condensed[:8] == bits[:8].tobytes()
    del arrays, condensed
    if is_flushed:
        link.poller.flush()
    link.poller.close()
    link.close()
    assert [reference() for reference in references] == [None] * 60
    assert count_allocated_bytes() < before + 6 * bits.nbytes


def test_no_message_follows_one_that_could_not_be_sent(link):
    dialer = Dialer(link.context, link.poller, None, NameLookup())
    pipe = dialer.dial_data(link.address, bytes(16))  # this peer admits no tickets
    for _ in range(5_000):
        pipe.send(b"head")
    assert pipe.socket in link.poller.poll(0)
    assert link.poller.has_failed(pipe.socket) and pipe.broken and not pipe.send(b"late")
    dialer.close()


@pytest.mark.parametrize(
    ("link", "reason"),
    [
        ("tcp", "urgent frame"),
        ("tcp", "short head"),
        ("inproc", "other thread"),  # its signal could overtake frames on TCP
        ("tcp", "full batch"),
        ("tcp", "all frames"),
    ],
    indirect=["link"],
)
def test_a_batch_collects_frames_until_something_cannot_wait(link, reason):
    def send():
        for _ in range(3):
            link.answer(make_head(5), b"body")
            time.sleep(0.01)
        if reason == "other thread":
            os.eventfd_write(link.wake, 1)
        elif reason == "full batch":
            link.answer(make_head(5), bytes(1 << 20))
        elif reason == "all frames":
            link.answer(make_head(5), b"body")
        else:
            link.answer(make_head(4) if reason == "urgent frame" else b"short", b"body")

    thread, start = threading.Thread(target=send), time.monotonic()
    thread.start()
    link.poller._pump.run(TIMEOUT, start + TIMEOUT, 5, 1 << 20, 4 if reason == "all frames" else 9)
    thread.join()
    assert time.monotonic() < start + TIMEOUT
    assert len(link.pipe.receive()) == 3 + (reason != "other thread")


def test_a_batch_ends_at_its_time(link):
    link.answer(make_head(5), b"body")
    start = time.monotonic()
    link.poller._pump.run(TIMEOUT, start + 0.05, 5, 1 << 20)
    assert start + 0.05 <= time.monotonic() < start + TIMEOUT
    assert len(link.pipe.receive()) == 1


def test_a_signal_ends_the_wait_and_its_handler_may_raise(link):
    def interrupt(*_):
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGUSR2, interrupt)
    timer = threading.Timer(0.05, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR2))
    try:
        with pytest.raises(KeyboardInterrupt):
            timer.start()
            for _ in range(int(TIMEOUT)):
                link.poller.poll(1000)
    finally:
        timer.join()
        signal.signal(signal.SIGUSR2, before)
    link.answer(b"head")
    assert link.receive() == [(b"", b"head", None)]


def test_a_second_thread_is_refused_while_the_pump_runs(link):
    thread = threading.Thread(target=link.poller._pump.run, args=(TIMEOUT, 0.0, 0, 1))
    thread.start()
    with pytest.raises(RuntimeError, match="in use by another thread"):
        while thread.is_alive():
            link.poller.has_failed(link.pipe.socket)
    os.eventfd_write(link.wake, 1)
    thread.join()
    assert link.pipe.socket.type == zmq.DEALER and not link.pipe.broken
