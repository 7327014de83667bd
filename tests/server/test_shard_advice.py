"""A server that is busy beside idle cores recommends ``--shards auto`` once."""

import sys
from contextlib import closing

import pytest

from gradsum.proto.shard_limits import SIZED_VARIABLE
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.server import daemon
from gradsum.server.network.process_advice import ProcessAdvice
from tests.support.processes import LIMIT, Processes

TEXT = (
    "this server is busy 80% of the time, while 6 of 8 cores are idle; start it with --shards "
    "auto, which sums in 4 processes"
)
# Every server of the command finds eight cores, and itself busy at each heartbeat.
SITECUSTOMIZE = """
from gradsum.server.network import process_advice
from gradsum.system import machine_limits
machine_limits.cores = lambda: 8
observe = process_advice.ProcessAdvice.observe
def pretend(self, info, now):
    info = info | {"busy_seconds": 800 * now, "bytes_in": now, "load": 0.25, "pinned_load": 0.25}
    return observe(self, info, 1000 * now)
process_advice.ProcessAdvice.observe = pretend
"""


def follow(busy, nbytes=1 << 30, **loads):
    advice = ProcessAdvice(4, 8)
    found = {}
    for second in range(60):
        info = {"busy_seconds": 7 + busy * second, "bytes_in": nbytes * second} | loads
        if text := advice.observe(info, 100.0 + second):
            found[second] = text
    return found


def test_a_busy_server_with_idle_cores_gives_the_advice_once():
    assert follow(0.8, load=0.25) == {10: TEXT}


def test_other_servers_give_none():
    assert follow(0.3, load=0.25) == {}
    assert follow(0.8, load=0.95) == {}
    assert follow(0.8, load=0.1, pinned_load=0.95) == {}
    assert follow(0.8, nbytes=0, load=0.25) == {}


@pytest.mark.parametrize(
    "cores, shards, is_sized, may_advise",
    [(8, 1, "", True), (8, 3, "", True), (8, 4, "", False), (3, 1, "", False), (8, 1, "1", False)],
)
def test_the_advice_needs_room_for_more_shards(monkeypatch, cores, shards, is_sized, may_advise):
    monkeypatch.setattr(daemon.machine_limits, "cores", lambda: cores)
    monkeypatch.setenv(SIZED_VARIABLE, is_sized)
    assert (daemon._prepare_advice(shards) is not None) == may_advise


def test_one_of_too_few_shards_logs_the_advice(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    with closing(Processes(tmp_path, PYTHONPATH=str(tmp_path))) as processes:
        processes.logs_to_files = True
        address = f"127.0.0.1:{find_lasting_port()}"
        words = f"-m gradsum coordinator --bind {address} --workers 1 --servers 2"
        processes.spawn([sys.executable, *words.split()], name="coordinator")
        words = f"-m gradsum server --coordinator {address} --bind 127.0.0.1 --shards 2"
        server = processes.spawn([sys.executable, *words.split()], name="server")
        server.wait_for_log(TEXT, LIMIT)
        server.stop()
    assert server.err.count("--shards auto") == 1
