"""Shards of relays and servers as processes, in a range of ports."""

import os
import signal
import socket
from contextlib import ExitStack, suppress

import numpy as np
import psutil
import pytest

from gradsum.deploy.service.queries import ask
from tests.e2e.plain_worker import members, outcomes
from tests.e2e.relays import GO_ON, add_relay, require_sums, serving
from tests.support.daemons import START
from tests.support.polling import until


def free_ports(count):
    """Return adjacent free ports below those of outgoing connections, and their option."""
    for first in range(20_000 + os.getpid() % 500 * 20, 32_000, count):
        with suppress(OSError), ExitStack() as stack:
            for port in range(first, first + count):
                stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return list(range(first, first + count)), f"--port-range={first}-{port}"
    raise AssertionError("no free ports")


def listening(pid):
    found = psutil.Process(pid).net_connections()
    return [each.laddr.port for each in found if each.status == psutil.CONN_LISTEN]


def kill(process):
    os.kill(process.pid, signal.SIGKILL)
    process.wait(10.0)


@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_sums_stay_exact_when_a_shard_a_server_and_the_coordinator_die(
    tmp_path, unused_address, transport
):
    """The range has no spare port, so a successor listens where the killed shard did."""
    journal = ("--journal", str(tmp_path / "journal"))
    env = {"GRADSUM_SLICE_BYTES": "32768", "GRADSUM_TRANSPORT": transport}
    _, option = free_ports(4)
    with serving(tmp_path, 2, "--bind", unused_address, *journal, **env) as daemons:

        def start(shard):
            return add_relay(daemons, "--shards=2", f"--shard={shard}", option)

        def both_sum():
            return all(r["info"].get("pushes") for r in ask(daemons.address, 5.0)["relays"])

        shards = [start(0), start(1)]
        with members([daemons.settings(rank, 2, local="relay") for rank in (0, 1)]) as job:
            require_sums(job, 1, 3)
            until(both_sum, START, "both shards have counted pushes")
            given = np.arange(70_001, dtype="f4")
            early = job[0].push("early", given.copy())
            kill(shards[1])
            late = job[1].push("early", 2 * given)
            start(1)
            for got in outcomes(early.wait, late.wait, limit=GO_ON):
                assert np.array_equal(got, 3 * given), repr(got)
            kill(daemons.servers[0])
            require_sums(job, 3, 5)
            kill(daemons.coordinator)
            kill(shards[0])
            words = ("coordinator", "--bind", daemons.address, "--workers", "2", "--servers", "2")
            daemons.coordinator = daemons.gradsum(*words, *journal)
            start(0)
            require_sums(job, 5, 7)


def test_a_late_shard_gets_its_slices_at_a_fence(tmp_path):
    """The first shard is a successor, so its place among the workers' servers changes, too."""
    with serving(tmp_path, 2, GRADSUM_SLICE_BYTES="32768") as daemons:
        first = add_relay(daemons, "--shards=2", "--shard=0")
        with members([daemons.settings(rank, 2) for rank in (0, 1)]) as job:

            def both_sum():
                require_sums(job, 1, 3)
                outcomes(*(plain.session.mark_step for plain in job))
                relays = ask(daemons.address, 5.0)["relays"]
                return sum(bool(relay["info"].get("pushes")) for relay in relays) == 2

            assert not both_sum()
            kill(first)
            add_relay(daemons, "--shards=2", "--shard=0")
            assert not both_sum()
            add_relay(daemons, "--shards=2", "--shard=1")
            until(both_sum, START, "both shards have counted pushes")


@pytest.mark.parametrize(
    ("mode", "group", "count"),
    [("--relay", "relays", 2), pytest.param("--jobs=1", "servers", 4, marks=pytest.mark.long)],
)
def test_shards_take_two_ports_each_until_the_range_is_used_up(tmp_path, mode, group, count):
    ports, option = free_ports(4)
    with serving(tmp_path, 2) as daemons:
        words = ("server", "--coordinator", daemons.address, option, mode)
        parent = daemons.gradsum(*words, "--shards=2")
        until(lambda: len(ask(daemons.address, 5.0)[group]) == count, START, "both are registered")
        first, second = (listening(each["pid"]) for each in ask(daemons.address, 5.0)[group][-2:])
        assert (len(first), sorted(first + second)) == (2, ports)
        late = daemons.gradsum(*words)
        assert late.wait(START) == 5
        assert f"port range {ports[0]}-{ports[-1]} is used up" in late.err
        with members([daemons.settings(rank, 2) for rank in (0, 1)]) as job:
            require_sums(job, 1, 3)
            kill(parent)
            until(lambda: len(ask(daemons.address, 5.0)[group]) == count - 2, START, "no orphans")
