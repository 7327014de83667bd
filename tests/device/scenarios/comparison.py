"""``--compare-all`` on two machines, whose calls switch between the exchange and the backend."""

import contextlib
import io
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from gradsum.worker.data_parallel.backend import sharded_calls
from gradsum.worker.data_parallel.backend.compared_shards import ShardRoutes
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.traffic import traffic
from tests.device.run import device_scenario
from tests.device.scenarios.fsdp import record_gradients, use_device
from tests.gpu import compared_checks as checks
from tests.support.comparison import shorten_comparison

WIDTH = 131  # a layer is large enough to be carried, and its shards are padded


def join_machines(run, **settings):
    run.stage.again(collectives="all", **settings)
    place = bytes([2 * run.rank // run.stage.size])
    with mock.patch.object(sharded_calls, "identify_place", lambda: place):
        run.init_process_group("gradsum")


class Training:
    """FSDP2 with two micro-batches, beside the same model in a single process."""

    def __init__(self, run):
        self.run, self.steps = run, 0
        self.alone, self.model = self._make_model(), self._make_model().to(run.device)
        mesh = dist.DeviceMesh.from_group(dist.group.WORLD, run.device.type)
        for module in (*self.model, self.model):
            fully_shard(module, mesh=mesh)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.5)
        self.optimizer.register_step_pre_hook(record_gradients)

    def _make_model(self):
        torch.manual_seed(0)
        return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(2)))

    def _run_passes(self, model, **source):
        for part in range(2):
            batch = self.run.draw(2 * self.steps + part, 3, WIDTH, **source)
            (model(batch) - batch).square().mean().backward()

    def take_step(self):
        """Return "s" if only gradsum has run the step's calls, "b" if the backend has, or both."""
        carried, forwarded = traffic.carried, traffic.forwarded
        self._run_passes(self.model)
        self.optimizer.step()
        self.optimizer.zero_grad()
        for rank in range(self.run.stage.size):
            self._run_passes(self.alone, rank=rank, device="cpu")
        for weight in self.alone.parameters():
            weight.data -= 0.5 * weight.grad / self.run.stage.size
            weight.grad = None
        self.steps += 1
        return "s" * (traffic.carried > carried) + "b" * (traffic.forwarded > forwarded)

    def check_weights(self):
        shards = [weight.to_local().detach().cpu() for weight in self.model.parameters()]
        for shard, whole in zip(shards, self.alone.parameters(), strict=True):
            torch.testing.assert_close(
                shard, whole.detach().chunk(self.run.stage.size)[self.run.rank]
            )
        return shards


@device_scenario(tolerance=0)
def compare_all_forms(run):
    with use_device(run):
        join_machines(run, compare_all=True)
        uses_nccl = run.device.type == "cuda" and run.habit.has_nccl
        checks.check_forms(run.device, has_integer_means=not uses_nccl)  # the stand-in has none
        checks.check_chain(run.device)
        if uses_nccl:
            with checks.expect_diverted():
                checks.check_coalesced(run.device, names_device=True)
    return [torch.ones(1)]


@device_scenario(ranks=4)
def compare_all_frees_the_cache(run):
    output = io.StringIO()
    with use_device(run), shorten_comparison(), contextlib.redirect_stderr(output):
        join_machines(run, compare_all=True)
        training, paths, cached = Training(run), [], []
        for _ in range(8):
            paths.append(training.take_step())
            cached.append(checks.measure_cache())
    assert paths == list("ssbbssbb")
    assert cached[1:5] == [cached[1]] * 4 and cached[1] >= 4 * WIDTH**2 and cached[5:] == [0] * 3
    job = default.get().features.find(ShardedJob)
    assert not job.backends._open and not any(job.segments._idle.values())
    lines = [line for line in output.getvalue().splitlines() if "--compare" in line]
    assert len(lines) == (run.rank == 0)
    for line in lines:
        assert line.startswith("gradsum --compare-all: step") and line.endswith("not encrypted.")
    return training.check_weights()


@device_scenario()
def compare_keeps_the_shards(run):
    """Only one rank has ``--compare-all``, so both act as with ``--compare``."""
    output = io.StringIO()
    with use_device(run), shorten_comparison(), contextlib.redirect_stderr(output):
        join_machines(run, compare=True, compare_all=run.rank == 1)
        training = Training(run)
        for _ in range(8):
            assert training.take_step() == "s"
            dist.all_reduce(run.draw(0, WIDTH, WIDTH))
    (line,) = [line for line in output.getvalue().splitlines() if "--compare" in line]
    if run.rank == 0:
        assert line.startswith("gradsum --compare: step time") and "--compare-all compares" in line
    else:
        assert line.startswith("gradsum --compare-all: only all-reduces are compared, since rank 0")
    assert checks.measure_cache() > 0
    return training.check_weights()


@device_scenario()
def compare_all_switches_within_a_pass(run):
    windows, is_diverted = [], ShardRoutes.is_diverted

    def count_windows(routes, call):
        levels = routes._shards._levels.get(call.device.type)
        before = levels.scatters.count_windows() if levels else 0
        if result := is_diverted(routes, call):
            windows.append((before, levels.scatters.count_windows() if levels else 0))
        return result

    with use_device(run), mock.patch.object(ShardRoutes, "is_diverted", count_windows):
        join_machines(run, compare_all=True)
        training = Training(run)
        with checks.lease_paths("ssssb"):  # a pass has six calls
            assert [training.take_step() for _ in range(4)] == ["sb"] * 4
    has_late_sums = run.device.type == "cuda" and run.habit.has_nccl
    before, after = zip(*windows, strict=True)
    assert any(before) == has_late_sums and not any(after)
    return training.check_weights()
