"""The C extension's pump: deferred work, decryption on arrival, batches, and hostile input."""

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
from gradsum.proto.ciphers import create_sealer
from gradsum.proto.sealing import Cipher, CorruptFrame
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.pump import NativePoller, create_poller
from gradsum.proto.transport.sockets import DATA_LIMIT, bind_router, new_context, new_dealer
from tests.kernels.payloads import needs_kernels
from tests.proto.channels import CIPHERS

pytestmark = needs_kernels

SECRET = bytes(range(32))
TIMEOUT = 30.0
SIZES = (0, 1, 15, 16, 17, 8175, 8176, 8191, 8192, 65536, 65537, 300_001)


class Link:
    """A pipe of a deferring poller, as a worker has it, and a plain ROUTER as its peer.

    With ``inproc``, a message has arrived when its send returns.
    """

    def __init__(self, inproc=False):
        self.context, self.wake = new_context(), os.eventfd(0, os.EFD_NONBLOCK)
        self.poller = create_poller(self.wake, defers=True)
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


@pytest.fixture
def link(request):
    link = Link(inproc=getattr(request, "param", "tcp") == "inproc")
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
