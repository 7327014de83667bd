"""The exchange, with ranks as threads."""

import threading
from unittest.mock import Mock

import psutil
import pytest
import torch
import torch.distributed as dist

from gradsum.config import load
from gradsum.errors import MismatchError, PeerLost, ProtocolError, StallTimeout, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.exchange import group as groups
from gradsum.worker.exchange import nccl, open_exchange, peers
from gradsum.worker.session.local_session import LocalSession
from gradsum.worker.tensors import accelerators
from tests.support.polling import until
from tests.worker.exchange.checks import LAYER, check_collectives, check_sends, run
from tests.worker.naive import LIMIT, NaiveCluster


@pytest.mark.parametrize("inline", [1 << 20, 16, -1])
def test_collectives_in_overlapping_groups(monkeypatch, inline):
    monkeypatch.setattr(groups, "INLINE_BYTES", inline)

    def work(client):
        for ranks in [(0, 1, 2), (2, 1), (0,)]:
            if client.session.rank in ranks:
                check_collectives(open_exchange(client).group(ranks))

    NaiveCluster(3).run(work)


def test_one_process_and_invalid_arguments():
    exchange = open_exchange(Client(LocalSession(load({}, {}))))
    group, x = exchange.group(), torch.ones(2)
    check_collectives(group)
    for call in (
        lambda: exchange.group([0, 1]),
        lambda: group.all_to_all(x, [3], [3], "x"),
        lambda: group.all_reduce(x, "x", "mean"),
        lambda: group.broadcast(x, 1, "x"),
        lambda: group.send([x], 0, "x"),
    ):
        with pytest.raises(UsageError):
            call()


@pytest.mark.parametrize("gpus", ["abc", "aab", ["a", "b", ""]])
def test_nccl_needs_a_gpu_for_each_rank(monkeypatch, gpus):
    def connect(store, rank, size, device, timeout):
        assert timeout.total_seconds() > 50 + 30, "NCCL's watchdog must fire after gradsum's errors"
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        return dist.ProcessGroupGloo(store, rank, size, options)

    local, closed = threading.local(), []
    monkeypatch.setattr(groups, "INLINE_BYTES", -1)
    monkeypatch.setattr(accelerators, "identify_gpu", lambda device: local.gpu)
    monkeypatch.setattr(nccl, "connect", connect)
    monkeypatch.setattr(nccl, "shut_down", lambda backend, device: closed.append(backend.rank()))

    def work(group):
        local.gpu = gpus[group.index]
        check_collectives(group)

    run(3, work, stall_timeout=50)
    assert sorted(closed) == ([0, 1, 2] if gpus == "abc" else [])


def test_the_death_of_the_monitor_fails_the_job(monkeypatch):
    cluster = NaiveCluster(2)

    def work(client):
        open_exchange(client)
        client.session.barrier()
        monkeypatch.setattr(peers.Peers, "poll", Mock(side_effect=KeyError("planted")))
        until(lambda: cluster.failure, LIMIT, "the job has failed")

    with pytest.raises(ProtocolError, match="exchange thread has failed: KeyError"):
        cluster.run(work)


def test_both_ranks_send_before_they_receive():
    run(2, check_sends)


def test_sends_stay_in_order_behind_a_device_copy_and_outlive_the_sender():
    closed = threading.Event()

    def work(client):
        group = open_exchange(client).group()
        if group.index:
            assert closed.wait(LIMIT)
            return [group.recv(0, "cpu", "x")[0] for _ in range(2)]
        copied, x = threading.Event(), torch.ones(1)
        header = [], groups.encode(None)
        group._peers.send_after(copied.wait, 1, f"{group._channel} p2p", header, [])
        group.send([x], 1, "x")
        x.zero_()
        copied.set()
        client.close()
        return closed.set()

    assert NaiveCluster(2).run(work)[1] == [[], [torch.ones(1)]]


def forward(group, width=2, dtype=torch.float32):
    rows = torch.ones(3, width, dtype=dtype, requires_grad=True)
    return group.all_to_all(rows, [1] * 3, [1] * 3, LAYER).sum()


MISMATCHES = {
    r"shape \[2\].*shape \[3\]": lambda g, odd: forward(g, 2 + odd),
    "float16.*bfloat16": lambda g, odd: forward(g, dtype=torch.bfloat16 if odd else torch.half),
    "rank 0 sends 1 rows, but rank 2 expects 2": lambda g, odd: g.all_to_all(
        torch.ones(3), [1] * 3, [1 + odd, 1, 1], LAYER
    ),
    "backward pass of 'experts'.*rank 2 is in the forward pass": lambda g, odd: (
        forward(g) + forward(g) if odd else forward(g).backward()
    ),
    "gradient of call 1.*gradient of call 2": lambda g, odd: [forward(g), forward(g)][
        odd
    ].backward(),
    r"\[1\].*\[2\]": lambda g, odd: g.all_reduce(torch.ones(1 + odd), "x"),
    "0's broadcast.*1's broadcast": lambda g, odd: g.broadcast(torch.ones(1), int(odd), "x"),
    "deadlock: .*rank 2 waits for rank 0 in a receive": lambda g, odd: (
        g.recv(0, "cpu", "a receive") if odd else forward(g)
    ),
}


@pytest.mark.parametrize("text", MISMATCHES)
def test_all_ranks_raise_on_a_mismatch(monkeypatch, text):
    monkeypatch.setattr(groups, "INLINE_BYTES", -1)
    monkeypatch.setattr(peers, "PROBE_INTERVAL", 0.0)
    raised = []

    def work(group):
        with pytest.raises(MismatchError, match=text):
            MISMATCHES[text](group, group.index == 2)
        raised.append(group.index)

    with pytest.raises(MismatchError, match=text):
        run(3, work)
    assert sorted(raised) == [0, 1, 2]


def test_an_exited_rank_is_named_with_its_label():
    def work(client):
        exchange = open_exchange(client)
        exchange.labels[1] = "stage 1"
        if client.session.rank == 0:
            exchange.group().check_in(LAYER)

    with pytest.raises(PeerLost, match=rf"rank 1 \(stage 1\) has exited .* in {LAYER}"):
        NaiveCluster(2).run(work)


def test_a_straggler_is_waited_for_until_the_timeout(monkeypatch):
    monkeypatch.setattr(peers, "PROBE_INTERVAL", 0.0)
    done = threading.Event()

    def work(group):
        try:
            return done.wait(LIMIT) if group.index else group.check_in(LAYER)
        finally:
            done.set()

    with pytest.raises(StallTimeout, match=r"after 0\.4 s waiting for rank 1"):
        run(2, work, stall_warning=0.1, stall_timeout=0.4)


def test_only_loopback_is_bound(monkeypatch):
    monkeypatch.setattr(groups, "INLINE_BYTES", -1)

    def listening():
        return {c.laddr for c in psutil.Process().net_connections() if c.status == "LISTEN"}

    def work(group):
        group.all_reduce(torch.ones(1), "x")
        found = listening() - before
        group.check_in("done")
        return found

    before = listening()
    found = run(2, work)[0]
    assert len(found) >= 4 and {each.ip for each in found} == {"127.0.0.1"}
    assert not found & listening()


def test_the_exchange_is_rebuilt_when_the_ranks_change():
    def work(client):
        session, old = client.session, open_exchange(client)
        session.elastic, session.ranks = True, (session.rank,)
        assert open_exchange(client).group().all_gather_ints([7], "x") == [[7]]
        with pytest.raises(UsageError, match="ranks have changed"):
            old.group().check_in("x")

    NaiveCluster(2).run(work)
