"""A fault on a server's ports costs one connection, and sums stay exact (C3, F6).

A real server with the sample keys and real Connections run on loopback, all in the test's thread.
"""

import os
import resource
import shutil
import socket
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pytest

from gradsum.config import load
from gradsum.errors import ConfigError
from gradsum.proto import data, peer, sealing
from gradsum.proto.ciphers import AEGIS, AES_GCM
from gradsum.proto.dtypes import CODES
from gradsum.proto.handshake import Terms, make_proof, read_terms
from gradsum.proto.plans import PlanMessage, ServerInfo
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport import port_guard
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import CONTROL_LIMIT, DATA_LIMIT, new_context
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.server.network.process import ServerProcess
from gradsum.server.protocol import backlog
from gradsum.server.protocol.events import Adopt, Extend
from gradsum.system import open_files
from gradsum.worker.network.connection import Connection
from gradsum.worker.protocol.events import Disconnected, Records
from tests.proto.channels import CIPHERS
from tests.server.zmtp import COMMAND, MORE, REFUSED, SIGNATURE, greeting, hello, part

ELEMENTS = 8192  # a push is larger than what an untrusted connection may send
GRANT = (0, 1 << 30, 1 << 30)


def gradient(rank, version=1):
    return np.arange(ELEMENTS, dtype=np.float32) * (rank + 2) + version


class Worker:
    def __init__(self, job, rank, encrypt, connections):
        self.job, self.rank, self.events = job, rank, []
        terms = read_terms(job.settings)._replace(encrypt=encrypt)
        self.attach = peer.Attach(
            "j", rank, 1, b"token%d" % rank, 1, 0, connections, terms, "", b""
        )
        self.connection = Connection(
            job.info,
            "server",
            self.attach,
            job.settings,
            job.dialer,
            SharedMemory(False),
            lambda event, now: self.events.append(event),
            0.0,
        )
        job.stack.callback(self.connection.close)

    def received(self, kind):
        return [event for event in self.events if isinstance(event, kind)]

    def connect(self):
        self.events.clear()
        self.connection.expire(0.0)
        self.job.wait(lambda: self.connection.open)
        self.connection.send_records(1, [peer.Credit(*GRANT), peer.Ping()], 0.0)
        self.job.wait(lambda: self.received(Records))

    def push(self, version=1, **changes):
        payload = memoryview(gradient(self.rank, version).tobytes())
        header = data.Header(
            data.PUSH, 1, 0, 0, version, 0, CODES["float32"], 0, len(payload), 0, 1, b""
        )
        self.connection.send_frame(data.Frame(0, header._replace(**changes), payload, GRANT), 0.0)


class Job:
    """One server and two workers. ``good`` is connected, and must stay so."""

    def __init__(
        self, stack, folder, *, server_encrypts=True, encrypt=True, connections=1, cipher="auto"
    ):
        self.stack = stack
        keys = shutil.copytree(
            Path(__file__).parents[1] / "samples/keys-for-tests-only", folder / "keys"
        )
        for secret in keys.glob("*.secret"):
            secret.chmod(0o600)
        coordinator = stack.enter_context(socket.create_server(("127.0.0.1", 0)))  # stays silent
        options = {
            "coordinator": f"127.0.0.1:{coordinator.getsockname()[1]}",
            "keys": str(keys),
            "encrypt": server_encrypts,
            "cipher": cipher,
            "transport": "tcp",
            "flight": str(folder / "flight"),
        }
        self.settings = load(options, {})
        self.shard = shard = ServerProcess(self.settings, once=False)
        stack.callback(shard.run)
        stack.callback(shard.stop)
        self.counters = shard._engine.counters
        self.ports = {"data": shard.address, "control": shard._listeners.control_address}
        self.info = ServerInfo(0, 1, shard.address.endpoint, self.ports["control"].endpoint, 1.0)
        members, tokens = ((0, 1), (1, 1)), ((0, b"token0"), (1, b"token1"))
        plan = PlanMessage(
            "c", "j", 1, members, (self.info,), 1 << 16, 0, (), 0, 0, 0, (), False, tokens
        )
        spec = TensorSpec("t", "float32", "float32", (ELEMENTS,), Policy(), 1)
        shard._step(Extend(0, (spec,)), 0.0)
        shard._step(Adopt(Plan.of(plan), 0), 0.0)
        context, self.poller = new_context(), Poller()
        stack.callback(context.destroy, 0)
        stack.callback(self.poller.close)
        self.dialer = Dialer(context, self.poller, Keys(keys, "worker"), NameLookup(lambda: None))
        self.workers = self.good, self.other = [
            Worker(self, rank, encrypt, connections) for rank in (0, 1)
        ]
        self.good.connect()

    def wait(self, condition, seconds=20.0):
        deadline = time.monotonic() + seconds
        while not (result := condition()):
            assert time.monotonic() < deadline, self.counters
            os.eventfd_write(self.shard._wake, 1)
            self.shard._turn()
            events = self.poller.poll(1)
            for worker in self.workers:
                worker.connection.receive(events, 0.0)
        return result

    def check_sum(self, version=1):
        if not self.other.connection.open:
            self.other.connect()
        for worker in self.workers:
            worker.push(version)
        self.wait(lambda: all(len(w.received(data.Frame)) == version for w in self.workers))
        expected = gradient(0, version) + gradient(1, version)
        for worker in self.workers:
            assert bytes(worker.received(data.Frame)[-1].payload) == expected.tobytes()
            assert not worker.received(Disconnected)

    def attach(self, **changes):
        """Return the server's answer to an Attach of the other worker."""
        pipe = self.dialer.dial_control(self.ports["control"], "server")
        pipe.send(peer.encode_handshake(self.other.attach._replace(**changes)))
        return peer.decode_envelope(self.wait(pipe.receive)[0][1]).records[0]

    def dial_raw(self, port, first):
        raw = self.stack.enter_context(socket.create_connection(self.ports[port], 20))
        raw.sendall(first)
        raw.setblocking(False)
        return raw

    def read_until(self, raw, marker):
        seen = bytearray()

        def arrived():
            with suppress(BlockingIOError):
                seen.extend(raw.recv(4096))
            return marker in seen

        self.wait(arrived)

    def redeem(self, ticket):
        """Return a raw data connection that a ticket has admitted."""
        raw = self.dial_raw("data", hello(ticket))
        self.read_until(raw, b"WELCOME")
        raw.sendall(part(b"\x08INITIATE\x0bSocket-Type\0\0\0\x06DEALER", COMMAND))
        self.read_until(raw, b"READY")
        return raw


def is_closed(raw):
    try:
        return not raw.recv(4096)
    except OSError as error:
        return not isinstance(error, BlockingIOError)


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:
        yield lambda **options: Job(stack, tmp_path, **options)


@pytest.fixture
def sent(monkeypatch):
    """Head and body of the data frames that either end gives to ZeroMQ."""
    frames, send = [], Pipe.send

    def record(pipe, head, body=None, route=b""):
        if body is not None:
            frames.append((head, bytes(body)))
        return send(pipe, head, body, route)

    monkeypatch.setattr(Pipe, "send", record)
    return frames


FAULTS = {
    "altered head": lambda head, body: [(bytes([data.ABSENT]) + head[1:], body)],
    "altered body": lambda head, body: [(head, bytes([body[0] ^ 1]) + body[1:])],
    "truncated head": lambda head, body: [(head[:-1], body)],
    "truncated body": lambda head, body: [(head, body[:-1])],
    "no body": lambda head, body: [(head, b"")],
    "replayed": lambda head, body: [(head, body)] * 2,
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("cipher", CIPHERS)
def test_a_damaged_push_costs_its_connection_only(start, fault, cipher):
    job = start(cipher=cipher)
    job.other.connect()
    (pipe,) = job.other.connection._data.pipes
    pipe.send = lambda head, body: all(
        Pipe.send(pipe, h, memoryview(b) or None) for h, b in FAULTS[fault](head, bytes(body))
    )
    job.other.push()
    job.wait(lambda: job.other.received(Disconnected))
    assert (job.counters["corrupt"], job.counters["pushes"]) == (1, int(fault == "replayed"))
    job.check_sum()


@pytest.mark.parametrize("fault", ["reflected", "replayed after a reconnect"])
def test_a_recorded_push_is_valid_nowhere_else(start, sent, caplog, fault):
    job = start()
    job.other.connect()
    job.other.push()
    head, body = sent[0]
    if fault == "reflected":
        server = job.shard._workers
        server.data.send(head, memoryview(body), server._by_rank[1].data_routes[0])
    else:
        job.other.connection.close()
        job.other.connect()
        job.other.connection._data.pipes[0].send(head, memoryview(body))
    job.wait(lambda: job.other.received(Disconnected))
    assert "failed authentication" in caplog.text and not job.other.received(data.Frame)
    job.check_sum()


@pytest.mark.parametrize("field", ["slice", "key"])
@pytest.mark.parametrize("index", [1, 2**32 - 1])
def test_an_index_outside_the_table_costs_its_connection_only(start, monkeypatch, field, index):
    monkeypatch.setattr(backlog, "TIMEOUT", -1.0)  # an unknown key first waits for the table
    job = start()
    job.other.connect()
    job.other.push(**{field: index})
    job.wait(lambda: job.counters["parked"] or job.counters["rejected"])
    job.other.connection.send_records(1, [peer.Ping()], 0.0)
    job.wait(lambda: job.other.received(Disconnected))
    assert (job.counters["rejected"], job.counters["pushes"]) == (1, 0)
    job.check_sum()


def test_wrong_used_and_outdated_tickets_are_refused(start):
    job = start()
    outdated = job.attach().permit.tickets[0].ticket
    job.other.connect()
    used = job.good.connection._data.endpoints[0].ticket
    for ticket in (b"", bytes(16), used, outdated):
        job.read_until(job.dial_raw("data", hello(ticket)), REFUSED)
    assert job.counters["rejected"] == 4
    job.check_sum()


def test_the_token_of_another_worker_does_not_replace_a_connection(start):
    job = start()
    assert isinstance(job.attach(rank=0, generation=1 << 60), peer.Reset)
    job.check_sum()


def test_a_ticket_without_its_proof_binds_nothing_and_is_closed(start):
    job = start()
    (ticket,) = job.attach().permit.tickets
    raw = job.redeem(ticket.ticket)
    raw.sendall(part(make_proof(ticket.ticket, ticket.down)))
    job.wait(lambda: job.counters["rejected"])
    assert not job.shard._workers._by_rank[1].data_routes
    job.shard._listeners.guard.check(time.monotonic() + job.shard._listeners.guard.timeout)
    job.wait(lambda: is_closed(raw))
    job.check_sum()


def test_the_connection_of_an_ended_generation_is_closed(start):
    job = start()
    (ticket,) = job.attach().permit.tickets
    raw = job.redeem(ticket.ticket)
    raw.sendall(part(make_proof(ticket.ticket, ticket.up)))
    job.read_until(raw, make_proof(ticket.ticket, ticket.down))
    job.other.connect()
    job.shard._listeners.guard.check(time.monotonic() + port_guard.TIMEOUT)
    job.wait(lambda: is_closed(raw))
    job.check_sum()


@pytest.mark.parametrize("port", ["data", "control"])
def test_no_message_of_a_stranger_is_delivered(start, port):
    job = start()
    for first in (
        b"\1\0\5\0junk",  # ZMTP 1.0, without and with a version
        SIGNATURE + b"\0\5\1\0\5\0junk",
        SIGNATURE + b"\1\5\0\0\0\4junk",  # ZMTP 2.0
        greeting(b"NULL") + part(b"\5READY\x0bSocket-Type\0\0\0\6DEALER", COMMAND) + part(b"junk"),
        greeting(b"PLAIN") + part(b"junk"),
        b"GET / HTTP/1.1\r\n\r\n",
    ):
        raw = job.dial_raw(port, first)
        job.wait(lambda raw=raw: is_closed(raw))
    job.check_sum()
    assert job.counters["stale"] == job.counters["rejected"] == 0


@pytest.mark.parametrize("way", ["data", "control", "stolen ticket"])
def test_a_stranger_cannot_fill_the_memory_with_an_unfinished_message(start, caplog, way):
    job, filler = start(), bytes(port_guard.HANDSHAKE_BYTES)
    if way == "data":
        raw = job.dial_raw(way, greeting(b"PLAIN") + part(filler, COMMAND, DATA_LIMIT))
    elif way == "control":
        raw = job.dial_raw(way, greeting(b"CURVE") + part(filler, COMMAND, CONTROL_LIMIT))
    else:
        raw = job.redeem(job.attach().permit.tickets[0].ticket)
        raw.sendall(part(filler, MORE))
    job.wait(lambda: is_closed(raw))
    assert "bytes before authentication" in caplog.text  # not by a timeout
    job.check_sum()


@pytest.mark.parametrize("server", [True, False])
@pytest.mark.parametrize("worker", [True, False])
def test_payloads_are_readable_only_if_both_ends_turn_encryption_off(
    start, sent, server, worker, monkeypatch
):
    monkeypatch.setattr("gradsum.proto.handshake.find_level", lambda is_enabled: 0)  # as they are
    start(server_encrypts=server, encrypt=worker).check_sum()
    wire = b"".join(head + body for head, body in sent)
    assert len(sent) == 4
    for values in (gradient(0), gradient(1), gradient(0) + gradient(1)):
        assert (values[:8].tobytes() in wire) == (not server and not worker)


def test_a_worker_refuses_a_server_that_will_not_encrypt(start, caplog):
    job = start()
    job.shard._workers._terms = Terms()
    job.other.connection.expire(0.0)
    job.wait(lambda: "does not match" in caplog.text)
    assert not job.other.events


def test_a_server_that_requires_aes_gcm_gets_it_and_refuses_other_ciphers(start):
    job = start(cipher=AES_GCM)
    job.other.connection.change_terms(Terms(True, False, (AEGIS, AES_GCM)), 0.0)
    job.check_sum()
    assert job.other.connection._channel.read_key_state(0)[0] == AES_GCM
    job.other.connection.change_terms(Terms(True, False, (AEGIS,)), 0.0)
    with pytest.raises(ConfigError, match="server 0 requires the cipher 'aes-gcm'"):
        job.other.connect()


def test_sums_stay_exact_while_the_keys_of_several_connections_are_renewed(start, monkeypatch):
    monkeypatch.setattr(sealing, "REKEY_MESSAGES", 1)
    job = start(connections=3)
    assert job.good.connection.count == 3
    for version in range(1, 8):
        job.check_sum(version)


def test_faults_are_logged_despite_strangers_and_without_secrets(start, caplog, tmp_path):
    caplog.set_level("DEBUG", "gradsum.server")
    job = start()
    (ticket,) = job.attach().permit.tickets
    job.read_until(job.dial_raw("data", hello(b"")), REFUSED)
    proof = make_proof(ticket.ticket, ticket.up)
    job.redeem(ticket.ticket).sendall(part(proof) * 2)
    job.wait(lambda: job.counters["rejected"] == 2)
    job.shard._recorder.dump("test", "c", 0)
    (record,) = (tmp_path / "flight").iterdir()
    for text in (caplog.text, record.read_text().replace("\\\\", "\\")):
        assert "valid ticket" in text and "worker 1" in text
        for secret in (*ticket, job.other.attach.token, job.shard._keys.secret):
            assert secret.hex() not in text and repr(secret)[2:-1] not in text


def test_a_server_with_few_files_grants_fewer_connections(start, monkeypatch):
    monkeypatch.setattr(open_files, "allowed", lambda: open_files.OTHERS + 12)
    job = start(connections=16)
    assert job.good.connection.count == 2
    job.check_sum()


def test_a_worker_without_free_files_names_the_remedy(start):
    job, limits = start(), resource.getrlimit(resource.RLIMIT_NOFILE)
    with pytest.raises(ConfigError, match="ulimit -n"), ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        job.dialer.dial_data(job.ports["data"], bytes(16))


def test_a_worker_that_leaves_while_it_connects_causes_no_warning(start, caplog):
    job = start()
    (ticket,) = job.attach().permit.tickets
    job.shard._workers.disconnect(1, 0.0)
    job.read_until(job.dial_raw("data", hello(ticket.ticket)), REFUSED)
    assert "valid ticket" not in caplog.text
