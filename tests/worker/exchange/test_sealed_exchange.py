"""The exchange with keys: equal results, nothing readable, and strangers that cost nothing."""

import functools
import random
import select
import socket
from contextlib import suppress
from unittest.mock import Mock

import psutil
import pytest
import torch

from gradsum.errors import ConfigError, PeerLost
from gradsum.proto import parcels
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.pump import create_poller
from gradsum.worker.exchange import group as groups
from gradsum.worker.exchange import mailbox, port
from gradsum.worker.exchange.backends import Backends
from tests.proto.channels import CIPHERS
from tests.server.zmtp import COMMAND, MORE, REFUSED, greeting, hello, part
from tests.worker.exchange.checks import check_collectives, check_sends, run
from tests.worker.exchange.faults import damage_bodies
from tests.worker.naive import LIMIT

KEYS = {"keys": "unread"}  # the exchange derives its own


def list_ports():
    return {c.laddr for c in psutil.Process().net_connections() if c.status == "LISTEN"}


@pytest.mark.parametrize("cipher", CIPHERS)
def test_all_calls_use_one_port_and_nothing_is_readable(monkeypatch, cipher):
    monkeypatch.setattr(groups, "INLINE_BYTES", -1)
    monkeypatch.setattr(parcels, "PIECE_BYTES", 1 << 20)
    monkeypatch.setattr(Backends, "run", lambda *_: pytest.fail("Gloo was used"))
    # A poller that defers its work would encrypt a body only after this test has recorded it.
    monkeypatch.setattr(mailbox, "create_poller", lambda *wake, **_: create_poller(*wake))
    sent, send = [], Pipe.send

    def record(pipe, head, body=None, route=b""):
        is_queued = send(pipe, head, body, route)
        pipe._poller.flush()  # which encrypts a large body
        sent.append(head + bytes((body or b"")[:1000]))
        return is_queued

    def work(group):
        check_collectives(group)
        check_sends(group)
        found = list_ports() - before
        group.check_in("done")
        return found

    monkeypatch.setattr(Pipe, "send", record)
    before, secrets = (
        list_ports(),
        (b"experts", b"float32", torch.full([4], 10.0).numpy().tobytes()),
    )
    assert len(run(2, work, cipher=cipher, **KEYS)[0]) == 2
    assert not any(secret in each for secret in secrets for each in sent)
    run(2, work, encrypt=False, **KEYS)
    assert all(any(secret in each for each in sent) for secret in secrets)


@pytest.mark.parametrize("size", [3, 4])
def test_large_sums_are_added_in_the_order_of_the_ranks(monkeypatch, size):
    monkeypatch.setattr(groups, "INLINE_BYTES", -1)

    def draw(index):
        generator = torch.Generator().manual_seed(index)
        tensors = [torch.randn(count, generator=generator) for count in (1, 5, 1001, 2_500_003)]
        return [*tensors, tensors[2].bfloat16()]

    def add(parts):
        return functools.reduce(torch.add, [part.float() for part in parts]).to(parts[0].dtype)

    def work(group):
        check_collectives(group) if size == 3 else None
        return [group.all_reduce(each, "x") for each in draw(group.index)]

    expected = list(map(add, zip(*map(draw, range(size)), strict=True)))
    for found in run(size, work, **KEYS):
        assert all(map(torch.equal, found, expected, strict=True))


@pytest.mark.parametrize("settings", [KEYS, {"checksum": True}])
def test_a_message_that_is_always_altered_fails_the_job_by_name(monkeypatch, settings):
    def work(group):
        if group.index:
            return group.recv(0, "cpu", "x")
        poller = group._peers.mailbox._outboxes[0]._dialer.poller
        damage_bodies(monkeypatch, lambda pipe: pipe._poller is poller)
        group.send([torch.ones(3)], 1, "x")
        return group.recv(1, "cpu", "x")

    with pytest.raises(PeerLost, match=r"between rank 1 and rank 0 .*(authentication|checksum)"):
        run(2, work, **settings)


def test_ranks_without_a_common_cipher_are_told_the_setting(monkeypatch):
    ciphers, read = iter(("aes-gcm", "aegis")), mailbox.read_terms
    monkeypatch.setattr(mailbox, "read_terms", lambda s: read(s)._replace(ciphers=(next(ciphers),)))
    with pytest.raises(ConfigError, match=r"(?s)rank . requires the cipher.*same setting cipher"):
        run(2, check_sends, **KEYS)


def pour(address, first):
    """Send ``first`` and filler until the connection is closed. Return the filler's bytes."""
    sent, filler = 0, part(bytes(1 << 16), MORE)
    with socket.create_connection(address, LIMIT) as raw, suppress(ConnectionError):
        raw.sendall(first)
        poller = select.poll()
        poller.register(raw, select.POLLOUT | select.POLLRDHUP)
        while sent < 400 << 20:
            ((_, events),) = poller.poll(1000 * LIMIT)
            if events & select.POLLRDHUP:  # with a full window, send() would not notice the close
                break
            sent += raw.send(filler)
    return sent


@pytest.mark.parametrize("settings", [KEYS, {}])
def test_unknown_peers_lose_only_their_own_connections(monkeypatch, settings):
    monkeypatch.setattr(groups, "INLINE_BYTES", -1)
    monkeypatch.setattr(port, "log", log := Mock())
    tickets, dial = {}, Dialer.dial_data

    def record(dialer, address, ticket):
        tickets[address] = ticket
        return dial(dialer, address, ticket)

    monkeypatch.setattr(Dialer, "dial_data", record)

    def disturb(address):
        ready = part(b"\5READY\x0bSocket-Type\0\0\0\4PUSH", COMMAND)
        for first in (
            b"GET / HTTP/1.1\r\n\r\n",
            random.Random(0).randbytes(4096),
            greeting(b"NULL") + ready,
            greeting(b"PLAIN") + part(b"\5HELLO", COMMAND, 60 << 20),
        ):
            assert pour(address, first) < 70 << 20
        for ticket in [bytes(16), tickets[address]] * 10:
            with socket.create_connection(address, LIMIT) as raw:
                raw.sendall(hello(ticket))
                seen = b""
                while REFUSED not in seen:
                    seen += (more := raw.recv(100))
                    assert more

    def work(group):
        box = group._peers.mailbox
        with socket.create_connection(address := box.address, LIMIT) as idle:
            idle.sendall(b"\0")
            if not group.index:
                disturb(address)
            check_collectives(group)

    run(2, work, **settings)
    assert log.log.call_count == 1
