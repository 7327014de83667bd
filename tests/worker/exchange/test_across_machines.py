"""Groups that span machines. Ranks are threads, and Gloo stands for NCCL."""

import threading
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from gradsum.errors import MismatchError, UsageError
from gradsum.proto import kernels
from gradsum.proto.parcels import Parcels
from gradsum.worker.exchange import group as groups
from gradsum.worker.exchange import nccl, open_exchange, peers, places, routes
from gradsum.worker.exchange.backends import Backends
from gradsum.worker.tensors import accelerators
from tests.worker.exchange.checks import check_collectives, check_large_calls, check_sends, draw
from tests.worker.naive import NaiveCluster

KEYS = {"keys": "unread", "staging_bytes": 1 << 20}


@pytest.fixture
def lab(monkeypatch):
    """Runs a job on the machines of a string, and records its backends and its bytes."""
    local, backends, received = threading.local(), set(), Counter()
    start, decode = Backends.start, Parcels.decode

    def connect(store, rank, size, device, timeout):
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        return dist.ProcessGroupGloo(store, rank, size, options)

    def record_backend(self, ranks, *args):
        backends.add(ranks)
        return start(self, ranks, *args)

    def record_bytes(parcels, head, body):
        received[parcels] += 0 if body is None else len(body)
        return decode(parcels, head, body)

    def run(machines, work, *, has_gpus=True, **settings):
        def run_rank(client):
            rank = client.session.rank
            local.place = machines[rank].encode()
            local.gpu = str(rank) if has_gpus else ""
            group = open_exchange(client).group()
            work(group)
            group.check_in("the end")
            incoming = group._peers.mailbox._inlets
            distant = [it for link, it in incoming.items() if machines[link.rank] != machines[rank]]
            return sum(received[inlet.parcels] for inlet in distant)

        backends.clear()
        crossing = NaiveCluster(len(machines), **settings).run(run_rank)
        return SimpleNamespace(backends=set(backends), crossing=sum(crossing))

    monkeypatch.setattr(groups, "INLINE_BYTES", -1)
    monkeypatch.setattr(places, "identify_place", lambda: local.place)
    monkeypatch.setattr(accelerators, "identify_gpu", lambda device: local.gpu)
    monkeypatch.setattr(nccl, "connect", connect)
    monkeypatch.setattr(nccl, "shut_down", lambda backend, device: None)
    monkeypatch.setattr(Backends, "start", record_backend)
    monkeypatch.setattr(Parcels, "decode", record_bytes)
    return run


@pytest.mark.parametrize(
    ("machines", "expected"),
    [
        ("aabb", {(0, 1), (2, 3)}),
        ("abab", {(0, 2), (1, 3)}),
        ("baa", {(1, 2)}),
        ("abc", set()),
        ("aaa", {(0, 1, 2)}),
    ],
)
def test_nccl_stays_within_machines(lab, machines, expected):
    def work(group):
        check_large_calls(group)
        if group.size == 3:
            check_collectives(group)

    assert lab(machines, work, **KEYS).backends == expected


def test_gloo_is_not_used(lab):
    assert not lab("aab", check_large_calls, has_gpus=False, **KEYS).backends


@pytest.mark.parametrize("settings", [KEYS | {"encrypt": False}, {}])
def test_without_encryption_nccl_runs_all_calls(lab, settings):
    assert lab("aab", check_large_calls, **settings).backends == {(0, 1, 2)}


def send_and_receive(group, tensor):
    if group.index == 0:
        group.send([tensor[:3], tensor, tensor[:3]], 1, "x")
    elif group.index == 1:
        assert torch.equal(group.recv(0, "cpu", "x")[0][1], tensor)


def exchange_rows(group, tensor):
    counts = [0] * group.size
    none = list(counts)
    if group.index == 0:
        counts[1] = len(tensor)
        group.all_to_all(tensor, counts, none, "x")
    else:
        counts[0] = len(tensor) if group.index == 1 else 0
        group.all_to_all(tensor[:0], none, counts, "x")


@pytest.mark.skipif(kernels.native is None, reason="only the C extension condenses floats")
@pytest.mark.parametrize(
    "call", [send_and_receive, exchange_rows, lambda group, it: group.broadcast(it, 0, "x")]
)
def test_a_tensor_crosses_the_link_once_and_condensed(lab, monkeypatch, call):
    monkeypatch.setattr(groups, "INLINE_BYTES", 4 << 20)
    tensor = draw(0, 600_001)
    crossing = lab("abb", lambda group: call(group, tensor.clone()), **KEYS).crossing
    assert 0.5 < crossing / tensor.nbytes < 0.8


def test_sends_are_not_condensed_if_that_is_turned_off(lab):
    tensor = draw(0, 600_001)
    found = lab("ab", lambda group: send_and_receive(group, tensor), condense=False, **KEYS)
    assert found.crossing > tensor.nbytes


def test_both_ranks_send_before_they_receive_and_deadlocks_are_found(lab, monkeypatch):
    def work(group):
        check_sends(group)
        group.recv(1 - group.index, "cpu", "a receive")

    monkeypatch.setattr(peers, "PROBE_INTERVAL", 0.0)
    with pytest.raises(MismatchError, match=r"deadlock: .* in a receive"):
        lab("ab", work, **KEYS)


def test_a_call_in_a_cuda_graph_is_refused_only_if_it_must_be_encrypted(lab, monkeypatch):
    monkeypatch.setattr(routes, "is_capturing", lambda device: True)
    with pytest.raises(UsageError, match=r"(?s)'experts' cannot be .* CUDA graph.*--no-encrypt"):
        lab("ab", check_large_calls, **KEYS)
    lab("ab", check_large_calls, encrypt=False, **KEYS)
    lab("aa", check_large_calls, **KEYS)
