"""Payload threads give the results of a single thread, and keep its order."""

import os
import random
import resource
import subprocess
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import numpy as np
import pytest
import zmq

from gradsum.proto import kernels, sealing
from gradsum.proto.condensing import EVERYTHING
from gradsum.proto.data import SUM, Frame, Header
from gradsum.proto.dtypes import CODES
from gradsum.proto.kernels import FLOAT32
from gradsum.proto.sealing import Checksum, Cipher, CorruptFrame
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.pump import create_poller
from gradsum.proto.transport.sockets import DATA_LIMIT, bind_router, new_context
from gradsum.scheduler.transfer.savings import Savings
from gradsum.system import busy_time
from tests.kernels.gradients import ZEROS, draw_payload
from tests.kernels.payloads import FORMATS, condense, needs_kernels, payload, random_bits
from tests.proto.channels import CIPHERS
from tests.support.polling import until

pytestmark = needs_kernels

LARGE = (1 << 20) + 1236  # bytes, which four threads share
TIMEOUT = 60.0


def start_threads(count=3):
    return closing(create_poller(defers=True, threads=count))


def count_threads():
    names = []
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):
            names.append((task / "comm").read_text())
    return names.count("gradsum-payload\n")


class Server:
    """A ROUTER with payload threads. A peer's message has arrived when its send returns."""

    def __init__(self, peers=4):
        self.context, self.poller = new_context(), create_poller(defers=True, threads=3)
        socket, _ = bind_router(self.context, "127.0.0.1", 0, max_message=DATA_LIMIT)
        socket.bind("inproc://server")
        self.pipe, self.peers = Pipe(socket, self.poller, frames=True), {}
        for _ in range(peers):
            peer = self.context.socket(zmq.DEALER)
            peer.rcvtimeo = int(1000 * TIMEOUT)
            peer.connect("inproc://server")
            peer.send(b"hello")
            self.peers[self.receive()[0][0]] = peer

    def receive(self):
        until(lambda: self.pipe.socket in self.poller.poll(1000), TIMEOUT)
        return self.pipe.receive()

    def create_ciphers(self, name):
        """Return the server's and the peers' cipher for each route."""
        ours = {route: Cipher(route, name, self.poller.create_sealer) for route in self.peers}
        return ours, {route: Cipher(route, name) for route in self.peers}

    def close(self):
        self.pipe.close()
        self.context.destroy(0)
        self.poller.close()


@pytest.fixture
def server():
    with closing(Server()) as server:
        yield server


@pytest.mark.parametrize("wire", FORMATS)
@pytest.mark.parametrize("place", ["a", "b", "apart"])
@pytest.mark.parametrize("infinity_at", [None, 0, LARGE // 8, -1])
def test_an_addition_in_parts_is_done_whole_or_not_at_all(wire, place, infinity_at):
    (dtype, digits, top), code, rng = FORMATS[wire], kernels.TYPES[wire], np.random.default_rng(0)
    given = [random_bits(rng, wire, LARGE // int(dtype[1]), "ordinary") for _ in "ab"]
    if infinity_at is not None:
        given[1][infinity_at] = top << digits

    def add():
        a, b = payload(given[0], 2), payload(given[1])
        out = {"a": a, "b": b, "apart": bytearray(LARGE)}[place]
        is_added = kernels.native.add(out, code, a, code, b, code, 1 if code == FLOAT32 else 3)
        assert is_added == (infinity_at is None)
        return bytes(out) if is_added else bytes(a) + bytes(b)

    expected = add() if infinity_at is None else b"".join(map(bytes, given))
    with start_threads():
        assert add() == expected


@pytest.mark.parametrize("zeros", ZEROS)
@pytest.mark.parametrize("width", [0, 2, 4])
def test_writes_and_condensed_sums_in_parts_equal_those_of_numpy(zeros, width):
    native, rng = kernels.native, np.random.default_rng(width)
    bits = draw_payload(rng, LARGE, width, "autocast", zeros)
    values = (bits.view("u2").astype("u4") << 16 if width == 2 else bits).view("f4")
    code, body = kernels.TYPES["bfloat16" if width == 2 else "float32"], condense(bits, width)
    with start_threads():
        for source in (bits, native.Condensed(body, LARGE)):
            copy, third = np.ones(LARGE + 2, "u1"), np.ones(values.size + 2, "f4")
            native.copy(copy, 1, source)
            native.divide(third, 4, source, code, 3)
            assert copy[1:-1].tobytes() == bits.tobytes()
            assert third[1:-1].tobytes() == (values / np.float32(3)).tobytes()
            assert [*copy[[0, -1]], *third[[0, -1]]] == [1] * 4
            total = np.full(values.size, 0.001, "f4")
            assert native.add(total, FLOAT32, total, FLOAT32, source, code, 1)
            assert total.tobytes() == (values + np.float32(0.001)).tobytes()
            assert bytes(source) == bits.tobytes()


@pytest.mark.parametrize("cipher", CIPHERS)
@pytest.mark.parametrize("seed", range(3))
def test_jobs_on_overlapping_memory_act_as_if_they_ran_in_order(server, cipher, seed, monkeypatch):
    monkeypatch.setattr(sealing, "REKEY_MESSAGES", 7)
    rng, native, expected = random.Random(seed), kernels.native, []
    memory = draw_payload(np.random.default_rng(seed), 4 << 20, 4, "autocast").view("f4")
    memory = memory.reshape(4, -1)
    model, (ours, theirs) = memory.copy(), server.create_ciphers(cipher)
    for number in range(200):
        size, route = rng.choice([17_000, 40_000, 140_000]), rng.choice(list(server.peers))
        starts = [rng.randrange(memory.shape[1] - size) for _ in range(2)]
        rows = rng.sample(range(4), 2)
        read, written = ((row, slice(at, at + size)) for row, at in zip(rows, starts, strict=True))
        if rng.random() < 0.5:
            server.poller.defer_writes(native.divide, memory[written], 0, memory[read], FLOAT32, 2)
            model[written] = model[read] / 2
            continue
        size = rng.choice([size, 4000])  # the pump's own thread takes a small one
        body, plain = memory[read][:size].view("u1"), model[read][:size].tobytes()
        if rng.random() < 0.5:
            body, plain = native.Condenser(body, 4, 1, body.size - 1), condense(plain, 4)
        server.pipe.send(*ours[route].seal(b"%d" % number, body), route)
        expected.append((route, b"%d" % number, plain))
    server.poller.poll(0)
    assert np.array_equal(memory, model)
    for route, head, plain in expected:
        sealed = theirs[route].seal(head, memoryview(plain))
        assert server.peers[route].recv_multipart() == list(map(bytes, sealed))


@pytest.mark.parametrize("kind", ["autocast", "noise"])
@pytest.mark.parametrize("seed", range(6))
def test_each_reader_of_a_shared_body_gets_it_with_its_own_protection(server, kind, seed):
    rng, (ours, theirs) = random.Random(seed), server.create_ciphers(CIPHERS[seed % len(CIPHERS)])
    unprotected, checked, *_ = routes = list(server.peers)
    ours[checked] = theirs[checked] = Checksum()
    bits = draw_payload(np.random.default_rng(seed), rng.choice([20_000, 300_000]), 4, kind)
    body = kernels.native.Condenser(bits, 4, 1, bits.size - 1, True)
    plain = memoryview(bits.tobytes() if kind == "noise" else condense(bits, 4))
    rng.shuffle(routes)
    for route in routes:
        message = (b"head", body) if route == unprotected else ours[route].seal(b"head", body)
        if rng.random() < 0.3:
            server.poller.poll(0)
        server.pipe.send(*message, route)
    server.poller.poll(0)
    for route, peer in server.peers.items():
        message = (b"head", plain) if route == unprotected else theirs[route].seal(b"head", plain)
        assert peer.recv_multipart() == list(map(bytes, message))
    assert body.size == len(plain)


def test_readers_without_a_cipher_borrow_one_body_until_it_is_sent(server):
    bits = draw_payload(np.random.default_rng(0), 300_000, 4, "autocast")
    body, source = kernels.native.Condenser(bits, 4, 1, bits.size - 1, True), weakref.ref(bits)
    for route in server.peers:
        server.pipe.send(b"head", body, route)
    del bits, body
    server.poller.poll(0)
    frames = [peer.recv_multipart(copy=False)[1] for peer in server.peers.values()]
    assert len(set(map(kernels.native.locate, frames))) == 1 and source() is not None
    del frames
    server.poller.poll(0)
    assert source() is None


@pytest.mark.parametrize("defers", [False, True])
def test_a_sum_that_does_not_shrink_leaves_the_next_ones_condensed(defers):
    savings, noise = Savings({}, "bytes_out"), memoryview(random.Random(0).randbytes(100_000))
    savings.defers = defers
    header = Header(SUM, 1, 0, 0, 1, 0, CODES["float32"], 0, len(noise), 1, 1, b"")
    frame = Frame(0, header, noise)
    frame.condensed = savings.condense_sum(frame, EVERYTHING)[1]
    assert len(frame.condensed or noise) == len(noise)
    savings.count_frames([frame], ())
    assert savings.totals == [100_000, 100_000, 0]
    ones = Frame(0, header, memoryview(b"\0\0\x80\x3f" * 25_000))
    assert len(savings.condense_sum(ones, EVERYTHING)[1]) < 30_000


@pytest.mark.parametrize("cipher", CIPHERS)
def test_each_route_is_decrypted_with_its_own_key_and_numbers(server, cipher):
    rng, (ours, theirs) = random.Random(0), server.create_ciphers(cipher)
    _, _, revoked, altered = server.peers
    bodies = {route: [rng.randbytes(n) for n in (70_000, 9, 300_000, 70_000)] for route in ours}
    for route, peer in server.peers.items():
        server.pipe.expect(ours[route].state, route)
        for index, body in enumerate(bodies[route]):
            head, sealed = theirs[route].seal(b"head", memoryview(body))
            sealed[0] ^= (route, index) == (altered, 2)
            peer.send_multipart([head, bytes(sealed)])
    server.pipe.expect((*ours[revoked].state[:3], 0), revoked)
    numbers = {route: [] for route in ours}
    for route, head, body in server.receive():
        numbers[route].append(body.obj.unsealed)
        plain = bodies[route].pop(0)
        if body.obj.unsealed < 0:
            pytest.raises(CorruptFrame, ours[route].unseal, head, body)
        else:
            assert ours[route].unseal(head, body)[1] == plain
    assert list(numbers.values()) == [[1, 2, 3, 4], [1, 2, 3, 4], [0, 0, 0, 0], [1, 2, -1, 4]]


def test_a_route_that_is_gone_is_reported_and_stops_no_other(server):
    (route, peer), *_ = server.peers.items()
    for each in (b"gone", route, b"gone"):
        server.pipe.send(b"head", memoryview(bytes(100_000)), each)
    server.poller.poll(0)
    assert server.poller.refused == [(server.pipe.socket, b"gone")] * 2
    assert peer.recv_multipart() == [b"head", bytes(100_000)]


def test_the_threads_last_as_long_as_any_poller_that_has_asked_for_them():
    until(lambda: count_threads() == 0, TIMEOUT)
    with start_threads(2), start_threads(0):
        assert count_threads() == 2
        with start_threads(3) as poller:
            assert count_threads() == poller.threads == 3
        assert count_threads() == 3
    until(lambda: count_threads() == 0, TIMEOUT)


def test_other_threads_may_add_while_the_payload_threads_start_and_stop():
    def count_up():
        total, ones = np.zeros(LARGE // 4, "f4"), np.ones(LARGE // 4, "f4")
        for _ in range(100):
            assert kernels.native.add(total, FLOAT32, total, FLOAT32, ones, FLOAT32, 1)
        return set(total.tolist())

    with ThreadPoolExecutor(2) as executor:
        results = [executor.submit(count_up) for _ in range(2)]
        while not all(result.done() for result in results):
            with start_threads() as poller:
                poller.poll(1)
    assert [result.result() for result in results] == [{100.0}] * 2


def test_waiting_for_the_threads_counts_as_busy_time(server, tmp_path):
    busy_time.record_delegated_time(0.0)
    (tmp_path / "schedstat").write_text("2000000000 1000000000 7")

    def is_counted():
        server.poller.defer_writes(kernels.native.copy, bytearray(8 << 20), 0, bytes(8 << 20))
        server.poller.poll(0)
        return busy_time.read_thread_busy_time(tmp_path / "schedstat") > 3

    assert busy_time.read_thread_busy_time(tmp_path / "schedstat") == 3
    until(is_counted, TIMEOUT)


SCRIPT = """
import logging, os
from gradsum.proto import kernels
from gradsum.proto.transport.pump import create_poller

def copy(poller):
    out = bytearray(4 << 20)
    poller.defer_writes(kernels.native.copy, out, 0, b"x" * len(out))
    poller.poll(0)
    print(poller.threads, out.count(b"x") >> 20, flush=True)
    poller.close()

logging.basicConfig()
poller = create_poller(defers=True, threads=3)
if os.fork():
    os.wait()
    copy(poller)
else:
    poller.close()
    copy(create_poller(defers=True, threads=2))
"""


def run_script(**options):
    env = os.environ | {"OPENBLAS_NUM_THREADS": "1", "LD_PRELOAD": ""}
    words = [sys.executable, "-c", SCRIPT]
    return subprocess.run(words, env=env, capture_output=True, timeout=TIMEOUT, **options)


def test_a_forked_child_starts_threads_of_its_own():
    done = run_script()
    assert done.stdout == b"2 4\n3 4\n", done.stderr


@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_STACK)[1] > 0, reason="a limit on stacks")
def test_a_process_that_cannot_start_threads_warns_and_works_alone():
    def forbid_threads():  # each would get a stack of this size
        resource.setrlimit(resource.RLIMIT_STACK, (8 << 30, 8 << 30))
        resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))

    done = run_script(preexec_fn=forbid_threads)
    assert done.stdout == b"0 4\n0 4\n", done.stderr
    assert b"only 0 of 3 payload threads could start" in done.stderr
