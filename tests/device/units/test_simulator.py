"""The simulated device's own accounts, its NCCL, and its rules of capture."""

import itertools
import threading
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from tests.device import simulator
from tests.device.simulator import nccl


@pytest.fixture
def backend():
    return nccl.ProcessGroupNCCL(dist.HashStore(), 0, 1, timedelta(seconds=60))


@pytest.fixture
def gate():
    """An event for which NCCL's calls wait."""
    event = threading.Event()
    nccl.before_call.append(lambda launch: event.wait(60))
    yield event
    event.set()
    nccl.before_call.clear()


def test_pinned_memory_is_rounded_up_and_kept_until_the_cache_is_emptied():
    torch.accelerator.empty_host_cache()
    before = simulator.lib.sim_pinned()
    for nbytes in 600, 1024, 1025:
        torch.empty(nbytes, dtype=torch.uint8, pin_memory=True)
    assert simulator.lib.sim_pinned() - before == 1024 + 2048
    torch.accelerator.empty_host_cache()
    assert simulator.lib.sim_pinned() == before


def test_nccl_blocks_neither_the_host_nor_what_is_launched_behind_it(backend, gate):
    source = torch.arange(8.0, device="cuda")
    middle, end = torch.zeros_like(source), torch.zeros_like(source)
    pinned, first = torch.empty(8, pin_memory=True), len(nccl.launches)
    backend._allgather_base(middle, source).wait()
    work = backend._reduce_scatter_base(end, middle)
    work.wait()
    pinned.copy_(end, non_blocking=True)
    event = torch.cuda.current_stream().record_event()
    del source, middle
    assert not work.is_completed() and not event.query() and pinned.isnan().all()
    gate.set()
    event.synchronize()
    assert work.is_completed() and pinned.tolist() == list(range(8))
    logged = [(each.operation, each.nbytes) for each in nccl.launches[first:]]
    assert logged == [("allgather_base", 32), ("reduce_scatter_base", 32)]


def test_a_kernel_reads_the_result_of_an_unfinished_call_without_a_counted_wait(backend, gate):
    output = torch.zeros(4, device="cuda")
    backend._allgather_base(output, torch.ones(4, device="cuda")).wait()
    threading.Timer(0.05, gate.set).start()
    simulator.syncs.clear()
    doubled = 2 * output
    assert not simulator.syncs and doubled.tolist() == [2] * 4


def test_a_result_that_is_read_without_a_wait_is_a_fault(backend):
    tensor = torch.ones(4, device="cuda")
    backend.allreduce([tensor])
    tensor.sum()
    assert "without waiting for NCCL" in simulator.faults.popitem()[0]


def test_a_launch_from_a_thread_of_gradsum_is_a_fault(backend):
    tensors = [torch.ones(4, device="cuda")]
    thread = threading.Thread(target=backend.allreduce, args=(tensors,), name="gradsum-io")
    thread.start()
    thread.join(60)
    assert "on gradsum-io: NCCL's allreduce is launched" in simulator.faults.popitem()[0]


def test_a_capture_spreads_to_waiting_streams_and_forbids_waits():
    side = torch.cuda.Stream()
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        tensor = torch.ones(1, device="cuda")
        event = torch.cuda.current_stream().record_event()
        side.wait_event(event)
        with torch.cuda.stream(side):
            assert torch.cuda.is_current_stream_capturing()
        for call in event.query, event.synchronize, tensor.item, torch.cuda.synchronize:
            with pytest.raises(RuntimeError, match="capturing"):
                call()
    side.synchronize()
    assert not torch.cuda.is_current_stream_capturing()


def test_a_capture_must_wait_for_the_streams_that_have_joined_it():
    side = torch.cuda.Stream()
    with pytest.raises(RuntimeError, match="unjoined"), torch.cuda.graph(torch.cuda.CUDAGraph()):
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            torch.ones(1, device="cuda")


def test_strided_rows_race_only_if_they_share_bytes():
    grid = torch.zeros(2, 3, 8, device="cuda")
    parts = [
        lambda it: it[..., :4],
        lambda it: it[..., 4:].transpose(0, 1),
        lambda it: it[:, 1, 3:5],
        lambda it: it[1, 0, 4:],
        lambda it: it.view(-1)[7:9],
    ]
    places, side = torch.arange(48).view_as(grid), torch.cuda.Stream()
    for first, later, other in itertools.product(parts, repeat=3):
        first(grid).add_(1)
        later(grid).add_(1)
        with torch.cuda.stream(side):
            other(grid).add_(1)
        torch.cuda.synchronize()
        written = torch.cat([first(places).flatten(), later(places).flatten()])
        assert bool(simulator.faults) == torch.isin(other(places).flatten(), written).any()
        simulator.faults.clear()
