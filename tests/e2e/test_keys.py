"""A whole service with keys: those who have them train, the others are refused."""

from __future__ import annotations

import json
import shutil
import threading
from collections import defaultdict
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import zmq

from gradsum.config import load
from gradsum.errors import Unreachable
from gradsum.proto.address import parse_address
from gradsum.proto.control import CONTROL, Hello, ListTableServers, TableServers
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.plans import Replan
from gradsum.proto.transport.client import request
from gradsum.proto.transport.keys import Keys, generate
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.sockets import CONTROL_LIMIT, connect_dealer, new_context
from gradsum.server.network.process import ServerProcess
from gradsum.settings.table import Settings
from tests.e2e.plain_worker import expected, members, mine, outcomes
from tests.support.daemons import QUICK, START, Daemons, running


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    generate(tmp_path / "keys")
    return tmp_path / "keys"


def settings(daemons: Daemons, rank: int, folder: Path | None) -> Settings:
    more = {"keys": str(folder)} if folder else {}
    return daemons.settings(rank, 2, connect_timeout=3, **more)


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    """Only the second of its two servers permits unencrypted payloads."""
    folder = tmp_path_factory.mktemp("service")
    generate(folder / "keys")
    env = {
        "GRADSUM_KEYS": str(folder / "keys"),
        "GRADSUM_IO_THREADS": "2",
        "GRADSUM_SLICE_BYTES": "65536",
    }
    with running(folder, workers=2, servers=1, expected_servers=2, env=env) as daemons:
        words = ("server", "--coordinator", daemons.address)
        daemons.gradsum(*words, GRADSUM_ENCRYPT="false").wait_for_log(" ready on ", START)
        yield daemons


@pytest.mark.parametrize("encrypt", ["true", "false"])
def test_striped_sums_are_exact_and_encrypted_unless_both_ends_opt_out(
    service, monkeypatch, encrypt
):
    """Rank 1 has the setting; rank 0 keeps the default."""
    env = {
        "GRADSUM_COORDINATOR": service.address,
        "GRADSUM_KEYS": str(service.folder / "keys"),
        "GRADSUM_TRANSPORT": "tcp",
        "GRADSUM_CONNECTIONS": "3",
        "GRADSUM_IO_THREADS": "2",
        "WORLD_SIZE": "2",
    }
    ranks = [env | {"RANK": "0"}, env | {"RANK": "1", "GRADSUM_ENCRYPT": encrypt}]
    send, receive = Pipe.send, Pipe.receive
    readable = defaultdict(set)  # by pipe and direction: whether large bodies were plaintext

    def inspect(pipe, direction, body):
        if body is not None and len(body) > 4096:
            is_decrypted = getattr(body.obj, "unsealed", 0) > 0  # in place, on arrival
            readable[pipe, direction].add(bytes(body[7:4096:8]) == bytes(512) and not is_decrypted)

    def sending(pipe, head, body=None):
        pipe._poller.flush()  # encrypts the body
        inspect(pipe, "up", body)
        return send(pipe, head, body)

    def receiving(pipe):
        messages = receive(pipe)
        for _, _, body in messages:
            inspect(pipe, "down", body)
        return messages

    monkeypatch.setattr(Pipe, "send", sending)
    monkeypatch.setattr(Pipe, "receive", receiving)
    rng = np.random.default_rng(0)
    with members([load({}, each) for each in ranks]) as job:
        for turn in range(6):
            values = rng.integers(1, 1 << 40, (2, 300_001))  # the top byte is 0, also of sums
            pushes = [plain.push("w", own) for plain, own in zip(job, values, strict=True)]
            if turn == 2:
                job[1].call_in_io_thread(job[1].connections[1].reset)
            for push in pushes:
                assert np.array_equal(push.wait(), values.sum(0))
        for rank, plain in enumerate(job):
            for connection in plain.connections:
                strict = parse_address(connection.info.data) in service.servers[0].ports
                plaintext = rank == 1 and encrypt == "false" and not strict
                for direction in ("up", "down"):
                    assert [readable[p, direction] for p in connection._data.pipes] == [
                        {plaintext}
                    ] * 3
                assert connection._data.pipes[0].socket.context.get(zmq.IO_THREADS) == 2


def test_members_with_keys_sum_and_other_peers_get_no_reply(folder: Path, tmp_path: Path) -> None:
    env = QUICK | {"GRADSUM_KEYS": str(folder), "GRADSUM_TRANSPORT": "tcp"}
    generate(tmp_path / "others")  # whose owner knows the coordinator's public key
    shutil.copy(folder / "allowed/coordinator.public", tmp_path / "others/allowed")
    with running(tmp_path, workers=2, servers=2, env=env) as daemons:
        address = parse_address(daemons.address)
        for keys in (None, tmp_path / "others"):
            with pytest.raises(Unreachable, match=r"(?s)does not answer.*the setting keys"):
                with members([settings(daemons, 0, keys)]):
                    pass
        with members([settings(daemons, rank, folder) for rank in (0, 1)]) as job:
            for turn in (1, 2, 3):
                work = [partial(p.total, "w", mine(r, turn)) for r, p in enumerate(job)]
                for got in outcomes(*work):
                    assert np.array_equal(got, expected(2, turn))
            worker, admin = Keys(folder, "worker"), Keys(folder, "admin")
            hello = Hello(PROTOCOL, "server", "", None, None, "h", 1, 0, "", "", b"")
            with (
                new_context() as context,
                connect_dealer(context, address, max_message=CONTROL_LIMIT, keys=worker) as dealer,
            ):
                for message in (Replan(1, 4096, 0), hello, ListTableServers(2)):
                    dealer.send(CONTROL.encode(message))
                assert dealer.poll(1000 * START)
                assert type(CONTROL.decode(dealer.recv())) is TableServers, "only this is answered"
                assert not dealer.poll(700)
            request(address, Replan(1, 4096, 0), 5.0, admin)
        status = daemons.gradsum(
            "status", "--json", "--coordinator", daemons.address, GRADSUM_KEYS=str(folder)
        )
        assert status.wait(START) == 0, status.err
        picture = json.loads(status.out)
        assert picture["servers_expected"] == 2
        assert picture["turned_away"] >= 2
        refused = daemons.gradsum(
            "status",
            "--coordinator",
            daemons.address,
            "--timeout",
            "1",
            GRADSUM_KEYS=str(tmp_path / "others"),
        )
        assert refused.wait(START) != 0
        assert "no answer" in refused.err
        assert daemons.coordinator is not None
        assert "... was refused" in daemons.coordinator.err
        assert (
            "Replan requires the admin key, but was sent with the worker key"
            in daemons.coordinator.err
        )
        secrets = [path.read_text().strip() for path in folder.glob("*.secret")]
        for process in daemons.all:
            assert not any(secret in process.err + process.out for secret in secrets)


def test_a_relay_protects_its_connections_as_any_of_its_workers_requires(tmp_path, folder):
    """The server and the relay would not encrypt, and would prefer another cipher."""
    env = {"GRADSUM_KEYS": str(folder), "GRADSUM_ENCRYPT": "false", "GRADSUM_TRANSPORT": "tcp"}
    with running(tmp_path, workers=2, servers=1, env=env) as daemons:
        own = load({"coordinator": daemons.address, "job": "default"}, env)
        relay, options = (
            ServerProcess(own, once=True, relay=True),
            {"keys": str(folder), "local": "relay"},
        )
        (thread := threading.Thread(target=relay.run)).start()
        lax = daemons.settings(0, 2, encrypt=False, **options)
        try:
            with members([lax, daemons.settings(1, 2, cipher="aes-gcm", **options)]) as job:
                for got in outcomes(
                    *(partial(p.total, "w", mine(r, 1)) for r, p in enumerate(job))
                ):
                    assert np.array_equal(got, expected(2, 1))
                (upstream,) = relay._servers._servers.by_server.values()
                for end in upstream._data.endpoints:
                    assert end.outgoing.state[0] == end.incoming.state[0] == "aes-gcm"
                assert sum(end.outgoing.state[2] for end in upstream._data.endpoints) > 0
        finally:
            daemons.close()  # which ends the job, and with it the relay
            thread.join(START)
