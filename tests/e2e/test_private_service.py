"""A launcher without keys admits its own user's processes, and nobody else."""

from __future__ import annotations

import json
import os
import sys
from contextlib import closing

import psutil
import pytest

from gradsum.config import load
from gradsum.errors import ConfigError
from gradsum.proto.address import Address, parse_address
from gradsum.proto.control import ListTableServers, StatusQuery
from gradsum.proto.transport import client, private_key
from gradsum.proto.transport.authenticator import Authenticator
from gradsum.proto.transport.keys import PrivateKeys, keys_of
from gradsum.proto.transport.sockets import bind_router, new_context
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.held_port import held_port
from tests.support.polling import until

WORKER = str(ROOT / "tests/e2e/plain_worker.py")
ACTS = ("sum:first", "touch:summed", "await:done", "sum:last")
AS_NOBODY = """
import encodings.idna, os, sys
import gradsum.deploy.inspect.jobs, gradsum.deploy.service.local_jobs
from gradsum.deploy.cli.entry_point import main
from gradsum.proto.transport import private_key
os.setuid(65534)
"""
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@pytest.fixture
def host(tmp_path):
    with closing(Daemons(tmp_path)) as processes:
        yield processes


@pytest.fixture
def address():
    with held_port() as port:
        yield f"127.0.0.1:{port}"


def launch(host, address, *options):
    words = ("launch", "--serve", "--coordinator", address, "--job", "mine", *options)
    return host.gradsum(*words, "--", sys.executable, WORKER, *ACTS)


def wait_for_sum(host, launcher):
    until((host.folder / "summed").exists, START, lambda: launcher.tail)


def finish(host, *processes):
    (host.folder / "done").touch()
    for process in processes:
        assert process.wait(START) == 0, process.tail


def test_only_a_process_with_the_key_is_admitted_and_the_key_ends_with_the_job(host, address):
    launcher, place = launch(host, address), parse_address(address)
    wait_for_sum(host, launcher)
    for keys in None, PrivateKeys(private_key.create(), "admin"):
        with pytest.raises(client.KeysRefused):
            client._request((place,), StatusQuery(1), START, keys, None)
    (host.folder / "elsewhere").mkdir()
    words = ("status", "--json", "--coordinator", f"localhost:{place.port}")
    status = host.gradsum(*words, TMPDIR=str(host.folder / "elsewhere"))
    assert status.wait(START) == 0, status.tail
    assert json.loads(status.out)["job"] == "mine"
    key = private_key.find([place], START)
    for child in psutil.Process(launcher.pid).children(recursive=True):
        assert key not in " ".join(child.cmdline())
    finish(host, launcher)
    assert key not in launcher.tail
    assert private_key.find([place]) is None


@needs_root
def test_another_user_can_neither_stop_the_job_nor_get_its_key(host, address):
    launcher = launch(host, address)
    wait_for_sum(host, launcher)
    name = private_key.name_socket(parse_address(address))
    program = f"""{AS_NOBODY}
import socket
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect("\\0{name}")
    assert connection.recv(64) == b""
sys.exit(main(["stop", "mine", "--coordinator", "{address}", "--timeout", "{START}"]))
"""
    other = host.spawn([sys.executable, "-c", program], name="nobody")
    assert other.wait(START) == 3, other.tail
    assert "admits only the same user" in other.err
    finish(host, launcher)


@needs_root
def test_a_key_that_another_user_offers_is_not_taken(host, address):
    place = parse_address(address)
    program = f"""{AS_NOBODY}
import time
from gradsum.proto.address import parse_address
assert private_key.Offer(parse_address("{address}"), private_key.create()).is_listening
print("offered", file=sys.stderr, flush=True)
time.sleep({START})
"""
    host.spawn([sys.executable, "-c", program], name="nobody").wait_for_log("offered", START)
    assert private_key.find([place], START) is None


def test_processes_that_start_before_the_launcher_get_its_key(host, address):
    """The server also outlives the first launcher, and serves one with a new key."""
    server = host.gradsum("server", "--coordinator", address)
    tables = host.gradsum("table-server", "--coordinator", address)
    for daemon in server, tables:
        daemon.wait_for_log("listening on", START)
    place = parse_address(address)
    for _ in range(2):
        for name in "summed", "done":
            (host.folder / name).unlink(missing_ok=True)
        key = {private_key.VARIABLE: private_key.create()}
        rank = {"GRADSUM_COORDINATOR": address, "RANK": "0", "WORLD_SIZE": "1"}
        worker = host.spawn([sys.executable, WORKER, *ACTS], GRADSUM_TRANSPORT="tcp", **rank)
        until(lambda it=worker: psutil.Process(it.pid).num_threads() > 3, START, "it connects")
        host.start_coordinator("--workers", "1", "--servers", "1", bind=address, **key)
        wait_for_sum(host, worker)
        until(lambda: client.request(place, ListTableServers(1), START).servers, START, "tables")
        finish(host, worker)
        host.coordinator.stop(START)


@pytest.mark.long
def test_the_launchers_of_a_failover_list_get_each_other_s_keys(host, address):
    with held_port() as port:
        words = ("launch", "--failover", f"{address},127.0.0.1:{port}", "--lease", "3")
        launchers = [host.gradsum(*words, "--", sys.executable, WORKER, *ACTS) for _ in range(2)]
        wait_for_sum(host, launchers[0])
        for place in parse_address(address), Address("127.0.0.1", port):
            with pytest.raises(client.KeysRefused):
                client._request((place,), StatusQuery(1), START, None, None)
        finish(host, *launchers)


def test_a_private_key_allows_no_other_address_and_asks_for_no_encryption():
    key = private_key.create()
    env = {"GRADSUM_COORDINATOR": "127.0.0.1:1", private_key.VARIABLE: f"{key}@127.0.0.1:1"}
    settings = load({}, env)
    assert not settings.encrypts
    assert key not in f"{settings} {settings.table()}"
    assert keys_of(load({"coordinator": "127.0.0.1:2"}, env), "worker") is None
    with new_context() as context:
        with closing(Authenticator(context, keys_of(settings, "server"))) as authenticator:
            with pytest.raises(ConfigError, match="without authentication"):
                bind_router(context, "192.0.2.1", 0, max_message=1, authenticator=authenticator)
