"""What a private communicator does for both of its users: DDP's sums and the exchange."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from gradsum.errors import PeerLost, StallTimeout
from gradsum.worker.compat.c10d import create_gloo_options, register_backends
from gradsum.worker.data_parallel.hierarchical.communicators import connect_machine
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.exchange import communicator, gloo, nccl
from gradsum.worker.exchange.backends import Backends

GPU = torch.device("cuda:1")
LIMIT = 60.0
CUDA_FAILURE = dist.DistBackendError("ncclUnhandledCudaError: Call to CUDA function failed.")


@pytest.fixture
def job(monkeypatch):
    """Mocks of a session, of CUDA and of NCCL, whose calls are recorded in one order."""
    job = Mock()
    job.settings = Mock(stall_timeout=LIMIT, lease=0.0)
    job.mem_get_info.return_value = (100 << 20, 16 << 30)
    job.create.return_value = job.backend
    for name in "set_device", "mem_get_info", "empty_cache":
        monkeypatch.setattr(torch.cuda, name, getattr(job, name))
    monkeypatch.setattr(nccl, "create_nccl_backend", job.create)
    monkeypatch.setattr(nccl, "create_nccl_options", Mock())
    monkeypatch.setattr(nccl, "synchronize_device", job.synchronize)
    monkeypatch.setattr(nccl, "warm_up", Mock())
    return job


def gather_for_ddp(job):
    ranks = MachineRanks(((4, 5),), 5, "")
    machine = connect_machine(Mock(session=job), ranks, GPU, dist.HashStore())
    machine._wait(machine.gather(torch.ones(8)))


def gather_for_the_exchange(job):
    def fail(error):
        raise error

    peers = Mock(rank=5, session=job, check=job.check, announce_failure=job.fail, fail=fail)
    backends = Backends(peers, "127.0.0.1")
    backends.run((4, 5), ("a", "b"), GPU, "x", lambda it: it._allgather_base(), "channel")


for_both = pytest.mark.parametrize("gather", [gather_for_ddp, gather_for_the_exchange])


@for_both
@pytest.mark.parametrize(("gib", "calls"), [(3, ["empty_cache", "create"]), (4, ["create"])])
def test_the_cache_is_emptied_first_unless_memory_is_ample(job, gather, gib, calls):
    job.mem_get_info.return_value = (gib << 30, 16 << 30)
    gather(job)
    assert [name for name, *_ in job.mock_calls if name in ("empty_cache", "create")] == calls


@for_both
def test_the_cache_stays_if_a_receive_waits_for_the_connection(job, gather, monkeypatch):
    monkeypatch.setattr(nccl, "DRAIN_TIMEOUT", 0.01)
    has_connected = threading.Event()
    job.synchronize.side_effect = lambda device: has_connected.wait(LIMIT)
    gather(job)
    has_connected.set()
    assert (job.empty_cache.call_count, job.create.call_count) == (0, 1)


@for_both
@pytest.mark.parametrize("is_connecting", [True, False])
def test_a_full_gpu_fails_the_job(job, gather, is_connecting):
    if is_connecting:
        job.create.side_effect = RuntimeError("internal error")
    else:
        job.backend._allgather_base.side_effect = CUDA_FAILURE
    with pytest.raises(PeerLost, match=r"rank 5 .* cuda:1 .* 100 MiB free of 16384 MiB") as caught:
        gather(job)
    assert "smaller batch" in caught.value.hint
    assert str(job.fail.call_args.args[0]) == str(caught.value)


@for_both
@pytest.mark.parametrize("is_connecting", [True, False])
def test_other_errors_do_not_blame_the_memory(job, gather, is_connecting):
    if is_connecting:
        job.mem_get_info.return_value = (2 << 30, 16 << 30)
        job.create.side_effect = RuntimeError("remote process exited")
    else:
        job.backend._allgather_base.side_effect = RuntimeError("remote process exited")
    with pytest.raises((RuntimeError, PeerLost), match="remote process exited") as caught:
        gather(job)
    assert "memory" not in str(caught.value)


@pytest.fixture
def hanging(job):
    ended = threading.Event()
    entered = threading.Event()
    job.create.side_effect = lambda *_: entered.set() or ended.wait(LIMIT)
    yield job
    assert entered.wait(LIMIT)
    ended.set()


@for_both
def test_a_failed_job_ends_the_wait_for_nccl(hanging, gather):
    hanging.check.side_effect = PeerLost("rank 4 was killed")
    with pytest.raises(PeerLost, match="rank 4 was killed"):
        gather(hanging)


@pytest.mark.parametrize(
    ("gather", "kind"), [(gather_for_ddp, StallTimeout), (gather_for_the_exchange, PeerLost)]
)
def test_connecting_has_a_deadline(hanging, monkeypatch, gather, kind):
    monkeypatch.setattr(communicator, "_WATCHDOG_MARGIN", 0.0)
    hanging.settings.stall_timeout = 0.01
    with pytest.raises(kind, match=r"ranks \[4, 5\].* timed out while connecting"):
        gather(hanging)


@for_both
def test_only_the_stream_waits_despite_blocking_wait(job, monkeypatch, gather):
    monkeypatch.setenv("TORCH_NCCL_BLOCKING_WAIT", "1")
    gather(job)
    work = job.backend._allgather_base.return_value
    work.wait.assert_not_called()
    work.get_future().wait.assert_called_once_with()


@pytest.mark.parametrize("is_group", [False, True])
def test_disconnecting_gloo_ends_a_running_call(is_group):
    store = dist.HashStore()

    def connect(rank):
        return gloo.connect(store, rank, 2, create_gloo_options("127.0.0.1", timedelta(minutes=5)))

    with ThreadPoolExecutor(2) as pool:
        backends = list(pool.map(connect, range(2)))
    own = backends[0]
    if is_group:
        own = dist.ProcessGroup(store, 0, 2)
        register_backends(own, backends[0], None, None)
    work = own.allreduce([torch.ones(1)])
    gloo.disconnect(own)
    with pytest.raises(RuntimeError):
        work.wait(timedelta(seconds=LIMIT))
    assert work.is_completed()
