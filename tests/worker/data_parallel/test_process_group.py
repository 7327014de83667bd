"""The backend "gradsum" of torch.distributed, as far as one process shows it."""

from __future__ import annotations

import re
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed import HashStore, ProcessGroup

import gradsum.torch
from gradsum.errors import PeerLost, UsageError
from gradsum.worker.calls import allreduce
from gradsum.worker.calls.entry import Sum
from gradsum.worker.data_parallel.backend import devices
from gradsum.worker.data_parallel.backend.process_group import GradsumGroup
from gradsum.worker.data_parallel.backend.work import SumWork
from gradsum.worker.exchange import fallbacks
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.session.global_session import default
from tests.support.process_groups import KEPT, process_group
from tests.worker.data_parallel.bare_groups import create_bare_group
from tests.worker.naive import NaiveCluster

CUDA = torch.device("cuda")
TIMEOUT = timedelta(seconds=90)


class OnGpu(torch.Tensor):
    """Looks like a CUDA tensor to Python code."""

    __torch_function__ = torch._C._disabled_torch_function_impl
    is_cuda, device = True, CUDA


def on_gpu(*shape):
    return torch.ones(shape).as_subclass(OnGpu)


class FakeNccl(dist.ProcessGroupGloo):
    Options = SimpleNamespace
    supports_coalescing = True

    def __init__(self, store, rank, size, options):
        super().__init__(store, rank, size, options._timeout)
        self.given = options
        KEPT.append(self)


@pytest.fixture(autouse=True)
def _no_gpu(monkeypatch):
    monkeypatch.setattr(devices, "_count_gpus", lambda: 0)
    yield
    gradsum.shutdown()


@pytest.fixture
def nccl(monkeypatch):
    monkeypatch.setattr(dist, "ProcessGroupNCCL", FakeNccl, raising=False)
    monkeypatch.setattr(devices, "_count_gpus", lambda: 1)


@pytest.fixture
def world():
    with process_group("gradsum", HashStore(), 0, 1):
        yield dist.group.WORLD


def new_group(**options):
    KEPT.append(dist.new_group(**options))
    return KEPT[-1]


def record_calls(group):
    """Replace what the group forwards to; returns a function that lists the calls."""
    calls = Mock()
    KEPT.extend([group._plain, group._gloo])
    group._plain, group._gloo = calls.nccl, calls.gloo
    return lambda: [call[0] for call in calls.method_calls]


def open_sum(tensor):
    return Sum(tensor, Mock(finish=lambda: tensor.add_(1)), Handle(Mock(), 90.0))


def test_every_call_that_torch_can_begin_is_passed_on() -> None:
    """Left to torch's class, it may hold Python's lock, for which a thread of Gloo may wait."""
    begins = re.compile(r"Tensor.*\) -> \S*Work\b")
    calls = {name for name, it in vars(ProcessGroup).items() if begins.search(it.__doc__ or "")}
    assert {"allreduce", "broadcast", "gather", "send"} <= calls, "torch shows no signatures"
    ours = GradsumGroup.__mro__[: GradsumGroup.__mro__.index(ProcessGroup)]
    assert calls - {name for each in ours for name in vars(each)} == set()


def test_a_new_group_gives_no_warning(capfd: pytest.CaptureFixture[str]) -> None:
    KEPT.append(create_bare_group(HashStore(), 0, 1, timedelta(seconds=9)))
    assert capfd.readouterr().err == ""


def test_nccl_is_the_backend_of_cuda_tensors_with_the_options_of_the_group(nccl, world):
    group = new_group(timeout=TIMEOUT, pg_options=FakeNccl.Options(priority=True))
    for each in (world, world._plain, group, group._plain):
        assert type(each._get_backend(CUDA)) is FakeNccl
        assert type(each._get_backend(torch.device("cpu"))) is dist.ProcessGroupGloo
    assert vars(group._get_backend(CUDA).given) == {
        "priority": True,
        "_timeout": TIMEOUT,
        "global_ranks_in_group": [0],
        "group_name": group.group_name,
    }


def test_gloo_keeps_the_reductions_that_nccl_lacks(nccl, world):
    calls = record_calls(world)
    dist.all_reduce(on_gpu(2), dist.ReduceOp.MAX)
    dist.all_to_all([on_gpu(2)], [on_gpu(2)])
    dist.all_reduce(on_gpu(2), dist.ReduceOp.BOR)
    dist.all_reduce(torch.ones(2).to_sparse())
    assert calls() == ["nccl.allreduce", "nccl.alltoall", "gloo.allreduce", "gloo.allreduce"]


def test_a_batch_of_sends_and_receives_is_one_group_of_nccl_calls(nccl, world):
    calls = record_calls(world)
    batch = [dist.P2POp(op, on_gpu(2), 0) for op in (dist.isend, dist.irecv)]
    for _ in range(2):
        assert dist.batch_isend_irecv(batch) == [world._plain._end_coalescing.return_value]
    assert dist.isend(on_gpu(2), 0) is world._plain.send.return_value
    once = ["nccl._start_coalescing", "nccl.send", "nccl.recv", "nccl._end_coalescing"]
    assert calls() == [*once, *once, "nccl.send"]


def test_nccl_sums_where_torch_would_drop_the_work_of_the_service(nccl, world):
    calls = record_calls(world)
    with dist._coalescing_manager(device=CUDA):
        dist.all_reduce(on_gpu(2))
    dist.all_reduce(torch.ones(2))
    assert calls() == ["nccl._start_coalescing", "nccl.allreduce_coalesced", "nccl._end_coalescing"]


def test_a_backend_string_chooses_the_devices_of_the_service(nccl, world):
    group = new_group(backend="cpu:gradsum,cuda:nccl")
    assert type(group._get_backend(CUDA)) is FakeNccl
    calls = record_calls(group)
    dist.all_reduce(torch.ones(2), group=group)
    assert calls() == []
    dist.all_reduce(on_gpu(2), group=group)
    assert calls() == ["nccl.allreduce"]
    assert not new_group(backend="cpu:gradsum,cuda:gloo").has_nccl
    with pytest.raises(UsageError, match="'cuda:mpi' cannot share a process group"):
        new_group(backend="cpu:gradsum,cuda:mpi")


def test_without_nccl_gloo_never_reads_the_addresses_of_a_gpu(world):
    for call in (
        lambda: dist.isend(on_gpu(2), 0),
        lambda: dist.irecv(on_gpu(2)),
        lambda: world.allgather_into_tensor_coalesced([on_gpu(2)], [on_gpu(2)]),
    ):
        with pytest.raises(UsageError, match="of CUDA tensors needs NCCL"):
            call()
    with pytest.raises(UsageError, match="needs a GPU and a build of torch with NCCL"):
        new_group(backend="cpu:gradsum,cuda:nccl")


@pytest.mark.parametrize(
    ("gpus", "usable"),
    [("2 a,2 a", True), ("1 a,1 b", True), ("1 a,1 a", False), ("2 a,0 b", False)],
)
def test_all_ranks_use_nccl_if_each_has_a_gpu(monkeypatch, gpus, usable):
    monkeypatch.setattr(devices, "describe_gpus", gpus.split(",").pop)
    store = HashStore()
    with ThreadPoolExecutor(2) as ranks:
        assert set(ranks.map(lambda rank: devices.can_use_nccl(store, rank, 2), (0, 1))) == {usable}


@pytest.mark.parametrize(
    ("has_gpu", "is_requested", "reasons"),
    [(False, False, []), (False, True, ["finds no GPU"]), (True, False, ["has no NCCL"])],
)
def test_gloo_in_place_of_nccl_is_said_once(monkeypatch, has_gpu, is_requested, reasons):
    monkeypatch.setattr(devices, "describe_gpus", lambda: "0 a")
    monkeypatch.setattr(fallbacks, "log", Mock())
    monkeypatch.setattr(torch.cuda, "is_available", lambda: has_gpu)
    fallbacks.warn_without_nccl.cache_clear()
    for _ in range(2):
        assert not devices.can_use_nccl(HashStore(), 0, 1, is_requested)
    for call, reason in zip(fallbacks.log.warning.call_args_list, reasons, strict=True):
        assert reason in call.args[1]


def test_nccl_is_aborted_when_the_group_of_a_failed_job_is_destroyed(nccl, world, monkeypatch):
    calls = record_calls(world)
    monkeypatch.setattr(default.get().session, "check", Mock(side_effect=PeerLost("rank 1")))
    world.shutdown()
    assert calls() == ["nccl.abort"]


@pytest.mark.parametrize("failing", [0, 1])
def test_the_future_of_a_coalesced_call_waits_for_all_sums_and_carries_an_error(failing):
    sums = [open_sum(torch.ones(2)) for _ in range(2)]
    work = SumWork(sums, TIMEOUT)
    future = work.get_future()
    for index, each in enumerate(sums):
        assert not future.done() and not work.is_completed()
        each.handle.finish(PeerLost("rank 1 has left") if index == failing else None)
    with pytest.raises(RuntimeError, match="rank 1 has left"):
        future.wait()
    assert work.is_completed() and not work.is_success()


def test_blocking_and_functional_calls_raise_the_error_of_their_sum(world):
    failed = open_sum(torch.ones(2))
    failed.handle.finish(PeerLost("rank 1 has left"))
    world.parts.sums.begin = Mock(return_value=failed)
    with pytest.raises(PeerLost):
        dist.all_reduce(torch.ones(2))
    with pytest.raises((PeerLost, RuntimeError), match="rank 1 has left"):
        functional.all_reduce(torch.ones(2), "sum", world).wait()


def test_the_future_of_a_coalesced_call_knows_its_devices(monkeypatch):
    monkeypatch.setattr(torch.futures, "Future", future := Mock())
    SumWork([open_sum(on_gpu(2)), open_sum(on_gpu(3))], TIMEOUT).get_future()
    future.assert_called_once_with(devices=[CUDA])


def test_outputs_are_written_once_however_often_they_are_awaited():
    started = open_sum(torch.ones(1))
    work = SumWork([started], TIMEOUT)
    futures = [work.get_future(), work.get_future()]
    started.handle.finish()
    assert all(each.done() for each in futures) and work.wait() and work.is_completed()
    assert started.tensor.tolist() == [2.0]


def test_a_barrier_completes_sums_whose_work_was_dropped(world):
    sums = [open_sum(torch.ones(1)) for _ in range(3)]
    sums[0].handle.finish()
    sums[1].handle = Mock(done=lambda: False)
    sums[2].handle.finish()
    world.parts.sums.begin = Mock(side_effect=sums)
    for each in sums:
        dist.all_reduce(each.tensor, async_op=True)
    dist.barrier()
    sums[1].handle.wait.assert_called_once()
    assert [each.tensor.item() for each in sums] == [2.0] * 3


def test_the_group_does_not_keep_the_tensor_of_a_completed_call(world):
    tensor = torch.ones(2)
    dist.all_reduce(tensor)
    reference = weakref.ref(tensor)
    del tensor
    assert reference() is None


def test_a_sum_in_the_callback_of_another_is_refused(world):
    first = open_sum(torch.ones(1))
    future = SumWork([first], TIMEOUT).get_future().then(lambda _: dist.all_reduce(first.tensor))
    first.handle.finish()
    with pytest.raises(RuntimeError, match="in a callback of another sum's future"):
        future.wait()
    dist.all_reduce(first.tensor)


@pytest.mark.parametrize(("compression", "warnings"), [("none", 0), ("int8", 1)])
def test_ignored_compression_is_reported_once(monkeypatch, compression, warnings):
    monkeypatch.setattr(allreduce, "log", log := Mock())

    def sum_twice(client):
        for name in "ab":
            allreduce.AllReduce(client, name).begin(torch.ones(2), average=True).handle.wait()

    NaiveCluster(2, compression=compression).run(sum_twice)
    assert log.warning.call_count == warnings
