"""The end of a private backend of NCCL, and a first call that cannot connect."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from gradsum.worker.data_parallel.backend import nccl_links
from gradsum.worker.exchange import nccl
from tests.device.simulator.nccl import ProcessGroupNCCL

DEVICE = torch.device("cuda", 0)


@pytest.mark.parametrize("leaving", [1, 2])
def test_a_shutdown_is_aborted_unless_all_ranks_come(monkeypatch, leaving):
    store, timeout = dist.HashStore(), timedelta(seconds=60)
    monkeypatch.setattr(nccl, "END_TIMEOUT", 0.2 if leaving == 1 else 60.0)
    with ThreadPoolExecutor(2) as ranks:
        backends = list(ranks.map(lambda rank: ProcessGroupNCCL(store, rank, 2, timeout), (0, 1)))
        list(ranks.map(lambda backend: nccl.shut_down(backend, DEVICE), backends[:leaving]))
    assert backends[0].aborted.wait(60 if leaving == 1 else 0) == (leaving == 1)


@pytest.mark.parametrize("hangs", [False, True])
def test_a_warm_up_that_fails_only_warns(monkeypatch, hangs):
    def connect(tensors):
        ended.wait(60 * hangs)
        raise dist.DistBackendError("no route")

    ended = threading.Event()
    monkeypatch.setattr(nccl_links, "CONNECT_TIMEOUT", 0.0 if hangs else 60.0)
    monkeypatch.setattr(nccl_links, "log", Mock())
    links = nccl_links.NcclLinks(Mock(), Mock(size=lambda: 2, allreduce=connect), "nccl", None)
    store = torch.distributed.HashStore()
    store.add(nccl_links._ARRIVALS, 1)  # the other rank
    links.warm_up(store, DEVICE)
    ended.set()
    cause = str(nccl_links.log.warning.call_args.args[-1])
    assert cause == ("not connected after 0 s" if hangs else "no route") and not links.needs_warm_up


def test_a_warm_up_names_a_full_gpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (5 << 20, 8 << 30))
    monkeypatch.setattr(torch.cuda, "empty_cache", Mock())
    monkeypatch.setattr(nccl_links, "log", Mock())
    backend = Mock(size=lambda: 1, allreduce=Mock(side_effect=dist.DistBackendError("failed")))
    nccl_links.NcclLinks(Mock(rank=0), backend, "nccl", None).warm_up(dist.HashStore(), DEVICE)
    torch.cuda.empty_cache.assert_called_once_with()
    warning = str(nccl_links.log.warning.call_args)
    assert "5 MiB free of 8192 MiB" in warning and "firewall" not in warning
