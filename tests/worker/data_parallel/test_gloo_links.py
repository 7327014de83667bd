"""A large process group with NCCL connects Gloo on demand. Ranks are threads on loopback."""

import logging
import os
import resource
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from gradsum.errors import PeerLost, UsageError
from gradsum.worker.compat.c10d import create_lazy_gloo_options
from gradsum.worker.exchange import gloo
from tests.worker.data_parallel.bare_groups import create_bare_group

TIMEOUT = timedelta(seconds=60)
SIZE = 24
DISTANCE = 7  # the barrier at the start connects only distances that are powers of two


@pytest.fixture(autouse=True)
def loopback(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def run_ranks(size, work):
    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(work, range(size), timeout=120))


def create_groups(size=SIZE, *, has_nccl=True, check_job=lambda: None):
    """Return each rank's group, after the host of their store has left."""
    host = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    port = host.port

    def create(rank):
        store = dist.TCPStore("127.0.0.1", port, timeout=TIMEOUT)
        nccl = dist.ProcessGroupGloo(dist.HashStore(), 0, 1, TIMEOUT) if has_nccl else None
        return create_bare_group(store, rank, size, TIMEOUT, nccl, check_job)

    return run_ranks(size, create)


def count_files():
    return len(os.listdir("/proc/self/fd"))


def count_unconnected(groups):
    """Return how many pairs of ranks an exchange among all of them has to connect."""
    before, size = count_files(), len(groups)

    def exchange(rank):
        received = torch.empty(size)
        sent = torch.arange(size) + 100.0 * rank
        groups[rank].alltoall_base(received, sent, [], [], dist.AllToAllOptions()).wait()
        assert received.tolist() == [rank + 100 * peer for peer in range(size)]

    run_ranks(size, exchange)
    return max(count_files() - before, 0) // 2


@pytest.mark.parametrize("interfaces", ["lo", "lo,lo"])
def test_collectives_connect_what_they_need_without_the_store(monkeypatch, interfaces):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", interfaces)
    groups = create_groups()

    def work(rank):
        group, objects, tensor = groups[rank], [None] * SIZE, torch.tensor([rank])
        group.barrier().wait()
        group.broadcast(tensor, 5).wait()
        dist.all_gather_object(objects, "x" * rank, group)
        return tensor.item(), objects

    assert run_ranks(SIZE, work) == [(5, ["x" * rank for rank in range(SIZE)])] * SIZE
    assert count_unconnected(groups) >= SIZE * (SIZE - 1 - 10) // 2


@pytest.mark.parametrize("case", ["small", "no nccl", "disabled", "one rank cannot"])
def test_other_groups_connect_at_once(monkeypatch, case):
    monkeypatch.setattr(gloo, "MOST_EAGER", 7 if case == "small" else 2)
    if case == "disabled":
        monkeypatch.setenv("TORCH_GLOO_LAZY_INIT", "0")
    if case == "one rank cannot":
        makers = [create_lazy_gloo_options] * 6 + [lambda *args: None]
        monkeypatch.setattr(gloo, "create_lazy_gloo_options", lambda *args: makers.pop()(*args))
    assert count_unconnected(create_groups(7, has_nccl=case != "no nccl")) == 0


def test_sends_and_receives_return_before_a_late_peer_calls_and_keep_their_order():
    groups = create_groups()
    for early in range(SIZE):  # either side of a connection may be the one that waits
        late = (early + DISTANCE) % SIZE
        received = torch.zeros(5, 1)
        works = [groups[early].send([torch.tensor([n + 1.0])], late, 0) for n in range(3)]
        works.append(groups[early].recv([received[3]], late, 1))
        assert not any(work.is_completed() for work in works)
        for n in range(3):
            groups[late].recv([received[n]], early, 0).wait()
        groups[late].send([torch.tensor([4.0])], early, 1).wait()
        assert all(work.wait() for work in works)
        sending = groups[early].send([torch.tensor([5.0])], late, 0)
        groups[late].recv([received[4]], early, 0).wait()
        sending.wait()
        assert received.flatten().tolist() == [1, 2, 3, 4, 5]


def test_a_receive_from_any_rank_does_not_overtake_an_earlier_one():
    groups, received = create_groups(), torch.zeros(2, 1)
    works = [groups[0].recv([received[0]], DISTANCE, 0)]
    works += [groups[DISTANCE].send([torch.tensor([value])], 0, 0) for value in (1.0, 2.0)]
    works.append(groups[0].recv_anysource([received[1]], 0))
    assert all(work.wait() for work in works)
    assert received.flatten().tolist() == [1, 2]


def test_a_wait_for_a_connection_ends_at_its_timeout_or_with_the_job():
    check = Mock()
    groups = create_groups(check_job=check)
    pairs = [(rank, (rank + DISTANCE) % SIZE) for rank in range(SIZE)]
    works = [groups[rank].recv([torch.zeros(1)], peer, 0) for rank, peer in pairs]
    # In a ring, at least one rank is the side that waits. It has the lowest or highest address.
    connected = run_ranks(SIZE, lambda rank: is_started(works[rank]))
    rank, peer = pairs[connected.index(False)]
    check.side_effect = UsageError("gradsum has been shut down")
    with pytest.raises(RuntimeError, match=rf"recv\(\) of a CPU .* 0.2 s for rank {peer} of"):
        works[rank].wait(timedelta(seconds=0.2))
    check.side_effect = PeerLost("the peer has exited")
    with pytest.raises(RuntimeError, match="the peer has exited"):
        works[rank].wait()
    check.side_effect = None
    works += [groups[peer].send([torch.ones(1)], rank, 0) for rank, peer in pairs]
    assert all(work.wait() for work in works)


FREE_AT_ONCE = """
import datetime, torch, torch.distributed as dist
from tests.worker.data_parallel.bare_groups import create_bare_group
for _ in range(300):
    group = create_bare_group(dist.HashStore(), 0, 1, datetime.timedelta(seconds=60))
    group.alltoall_base(torch.ones(10**5), torch.ones(10**5), [], [], dist.AllToAllOptions()).wait()
    del group
"""


@pytest.mark.long
def test_a_group_can_be_freed_while_gloo_frees_its_last_tensors():
    assert subprocess.run([sys.executable, "-c", FREE_AT_ONCE], timeout=300).returncode == 0


def is_started(work):
    try:
        work._call.started.result(1)
    except TimeoutError:
        return False
    return True


def test_the_limit_on_open_files_is_raised_or_named(monkeypatch, caplog):
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (count_files() + 3, hard))
    with caplog.at_level(logging.WARNING, "gradsum.worker"):
        gloo.connect(dist.HashStore(), 0, 1, TIMEOUT)
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
        assert not caplog.text
        monkeypatch.setattr(gloo.open_files, "allowed", lambda: 200)
        monkeypatch.setattr(dist, "ProcessGroupGloo", Mock())
        dist.ProcessGroupGloo.side_effect = RuntimeError("socket: Too many open files")
        with pytest.raises(RuntimeError, match="200 are allowed; raise the hard limit"):
            gloo.connect(dist.HashStore(), 0, 256, TIMEOUT)
    assert "a group of 256 ranks needs" in caplog.text and "ulimit -Hn" in caplog.text
