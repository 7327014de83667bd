"""The windows of one rank in groups of any size. Stand-ins supply what the other ranks send."""

import contextlib
import types
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from gradsum.worker.data_parallel.backend.early_gathers import LaunchedWork
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded import windows
from gradsum.worker.data_parallel.sharded.calls import Call, Pair
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.gpu_gathers import GpuGather
from gradsum.worker.data_parallel.sharded.levels import TwoLevels
from gradsum.worker.data_parallel.sharded.windows import SCRATCH_SHARE, copy_rows, create_segments
from gradsum.worker.tensors.lanes import Lanes, lanes_of
from tests.device import simulator

ROW, WINDOWS = 4096, 8
SHAPES = [(2, 1), (2, 2), (2, 8), (5, 8), (8, 8), (64, 1)]  # machines, and GPUs of each


class Operators(TorchDispatchMode):
    """Counts operators, views included, and notes the streams of copies by their direction."""

    def __init__(self):
        super().__init__()
        self.count = 0
        self.streams = {}

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        self.count += 1
        if operator is torch.ops.aten.copy_.default:
            way = args[1].device.type, args[0].device.type
            self.streams.setdefault(way, set()).add(torch.cuda.current_stream().stream_id)
        return operator(*args, **(kwargs or {}))


class Rank:
    """The last rank of the middle machine, whose shards have ``length`` bytes."""

    def __init__(self, machines, gpus, length=ROW * WINDOWS):
        size = machines * gpus
        self.rank = (machines // 2 + 1) * gpus - 1
        self.shards = torch.randint(256, (size, length), dtype=torch.uint8)
        self.grid = self.shards.view(machines, gpus, length).transpose(0, 1).numpy()
        self.operators = Operators()
        staging = SCRATCH_SHARE * size * ROW
        job = mock.MagicMock(staging_bytes=staging, segments=create_segments(staging, size))
        job.backends.run = self.run_locally
        rows = tuple(tuple(range(first, first + gpus)) for first in range(0, size, gpus))
        self.levels = TwoLevels(job, MachineRanks(rows, self.rank, "test"), range(size), "test")

    def exchange(self, rows, dtype, shard_bytes, offset):
        self.window = self.grid[..., offset : offset + len(rows[0])]
        for machine, row in enumerate(rows):
            if machine == len(rows) // 2:
                assert (row == self.window[-1, machine]).all()
            else:
                row[:] = self.window[-1, machine]

    def run_locally(self, ranks, gpus, device, what, launch, channel):
        calls = {"_allgather_base": self.gather_locally, "_reduce_scatter_base": lambda *_: None}
        launch(types.SimpleNamespace(**calls))

    def gather_locally(self, whole, own):
        with torch.utils._python_dispatch._disable_current_modes():
            gpus, machines, length = self.window.shape
            others = whole.view(gpus, machines, -1)[:-1, :, :length]
            others.copy_(torch.from_numpy(self.window[:-1]), non_blocking=True)

    @contextlib.contextmanager
    def connect(self):
        stand_ins = {
            "gather": staticmethod(self.exchange),
            "reduce": mock.DEFAULT,
            "meet_neighbors": lambda channel, value=None: value,
            "compare_announcements": mock.DEFAULT,
        }
        try:
            with mock.patch.multiple(Channel, **stand_ins), self.operators:
                yield self.levels
        finally:
            for thread in self.levels.threads:
                thread.close(60)

    def gather(self, in_place=False):
        """Gather a shard that a kernel has just computed, and check the result."""
        output = torch.zeros_like(self.shards, device="cuda")
        shard = self.shards[self.rank].cuda().clone()
        if in_place:
            shard = output[self.rank].copy_(shard)
        with self.connect() as levels:
            levels.run_call(Call([Pair(shard, [output])]), 60)
        assert torch.equal(output.cpu(), self.shards)


def take_faults():
    torch.cuda.synchronize()
    faults = " ".join(simulator.faults)
    simulator.faults.clear()
    return faults


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_a_window_of_a_gather_takes_few_operators(shape):
    rank = Rank(*shape)
    rank.gather()
    assert 0 < rank.operators.count <= 35 * WINDOWS


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_a_window_of_a_scatter_takes_few_operators(shape):
    rank = Rank(*shape)
    full = rank.shards.view(torch.bfloat16).cuda()
    call = Call([Pair(torch.empty_like(full[0]), [full])], "AVG")
    with rank.connect() as levels:
        levels.run_call(call, 60)
    assert 0 < rank.operators.count <= 35 * WINDOWS


@pytest.mark.parametrize("shape", [(2, 1), (3, 2), (8, 3), (8, 1)], ids=str)
@pytest.mark.parametrize("tail", [1, 6, 8, 12])
def test_a_short_last_window_arrives_in_place(shape, tail):
    Rank(*shape, 3 * ROW + tail).gather(in_place=True)


def test_the_neighbors_get_the_right_rows_if_a_list_repeats_one_output():
    rank = Rank(3, 2, ROW)
    shared = []
    rank.gather_locally = lambda whole, own: shared.append(own.clone())
    discarded = [torch.empty(ROW, dtype=torch.uint8, device="cuda")] * 6
    with rank.connect() as levels:
        levels.run_call(Call([Pair(rank.shards[rank.rank].cuda(), discarded)]), 60)
    assert torch.equal(shared[0].cpu(), rank.shards[1::2].flatten())


def test_downloads_and_uploads_have_streams_of_their_own():
    rank = Rank(2, 2)
    rank.gather()
    streams = rank.operators.streams
    assert streams["cuda", "cuda"] == {torch.cuda.current_stream().stream_id}
    assert len(streams) == len(set.union(*streams.values())) == 3


def test_a_full_gpu_copies_strided_rows_one_by_one(monkeypatch):
    monkeypatch.setattr(windows, "_full_devices", set())
    attempts = []

    class FullGpu(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            if operator is torch.ops.aten.copy_.default and not args[0].is_contiguous():
                attempts.append(operator)
                raise torch.cuda.OutOfMemoryError
            return operator(*args, **(kwargs or {}))

    source = torch.randn(4, 8)
    target = torch.zeros(4, 16, device="cuda")[:, :8]
    with FullGpu():
        copy_rows(target, source)
        assert torch.equal(target.cpu(), source)
        copy_rows(target, source)
    assert len(attempts) == 1


def download_at_once(lanes, work, after, run=Lanes.run_download):
    return run(lanes, work, None)


@pytest.mark.parametrize(
    ("owner", "name", "planted", "fault"),
    [
        (Lanes, "run_download", download_at_once, "without waiting for"),
        (Lanes, "wait_event", lambda *_: None, "reads on stream 0 without waiting for copy_"),
        (GpuGather, "_wait_for_buffer", lambda _: None, "the host wrote pinned memory"),
    ],
    ids=["download", "upload", "buffer"],
)
def test_the_simulator_finds_a_missing_wait(owner, name, planted, fault):
    with mock.patch.object(owner, name, planted):
        Rank(2, 2).gather()
    assert fault in take_faults()


@pytest.mark.parametrize("wait", ["wait", "future", "nothing"])
def test_the_work_of_a_launched_gather_orders_another_stream(wait):
    side = torch.cuda.Stream()
    with torch.cuda.stream(side):
        output = torch.ones(4, device="cuda")
        work = LaunchedWork("all_gather", [output], lanes_of(output.device))
    if wait == "wait":
        work.wait()
    elif wait == "future":
        work.get_future().wait()
    assert output.sum().item() == 4
    assert ("without waiting for" in take_faults()) == (wait == "nothing")
    assert work.is_completed()
