"""Sums within a machine: by a process group, on one machine and on two, and by a relay."""

import contextlib
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.torch
from gradsum.worker.data_parallel.backend import job_start
from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
from gradsum.worker.session.global_session import default
from tests.device.run import device_scenario
from tests.device.scenarios.ddp import init_native_group, train
from tests.device.scenarios.optimizers import make_mlp

FRONT_ENDS = {name: {"front_end": name} for name in ("optimizer", "attach", "backend")}


@contextlib.contextmanager
def pair_ranks(run):
    """Pretend that each two ranks have a machine with two devices."""
    name, package = f"machine-{run.rank // 2}", "gradsum.worker.data_parallel"
    with (
        mock.patch(f"{package}.hierarchical.ranks.machine", lambda: name),
        mock.patch(
            f"{package}.backend.devices.describe_gpus", lambda: f"{2 * run.habit.has_nccl} {name}"
        ),
    ):
        yield


def train_with(run, front_end, **options):
    if front_end == "backend":
        run.init_process_group("gradsum")
    else:
        init_native_group(run)
    model = make_mlp().to(run.device)
    if front_end == "optimizer":
        inner = torch.optim.SGD(model.parameters(), 0.1, 0.9)
        optimizer = gradsum.DistributedOptimizer(inner, model=model, **options)
        return train(run, model, optimizer=optimizer)
    model = DistributedDataParallel(model, bucket_cap_mb=0.05)
    if front_end == "attach":
        gradsum.torch.attach(model, **options)
    return train(run, model)


def train_in_groups(run, front_end, **options):
    """Train with two ranks on each machine. Without NCCL, a device's sums go to the servers."""
    sizes, create = [], Collectives.__init__

    def connect(machine, *args):  # it may be freed with the model
        create(machine, *args)
        sizes.append(machine.size)

    with (
        pair_ranks(run),
        run.stage.listening(),
        mock.patch.object(Collectives, "__init__", connect),
    ):
        run.stage.notices.clear()
        results = train_with(run, front_end, **options)
    groups = run.device.type == "cpu" or run.habit.has_nccl
    assert set(sizes) == ({2} if groups else set())
    warned = any("needs NCCL" in each for each in run.stage.notices)
    assert warned == (not groups and run.rank == 0), run.stage.notices
    return results


@device_scenario(service="keys group", **FRONT_ENDS)
def one_machine(run, **options):
    return train_in_groups(run, **options)


@device_scenario(service="keys group", ranks=4, **FRONT_ENDS)
def two_machines(run, **options):
    return train_in_groups(run, **options)


@device_scenario(service="keys group", ranks=4, tolerance=1e-2)
def two_machines_compressed(run):
    return train_in_groups(run, "optimizer", compression="int8+ef")


@device_scenario(service="keys relay", **FRONT_ENDS)
def relay(run, **options):
    return train_with(run, **options)


@device_scenario(ranks=4)
def drop_in_groups(run):
    """A group within a machine keeps its backend, and one between machines uses the service."""
    session, c10d = default.get().session, dist.distributed_c10d
    create = partial(gradsum.torch._override.create_group, c10d._new_process_group_helper)
    results = []
    with (
        pair_ranks(run),
        mock.patch.object(job_start, "identify_place", lambda: bytes([run.rank // 2])),
        pytest.MonkeyPatch.context() as patch,
        mock.patch.object(c10d, "_new_process_group_helper", create),
    ):
        patch.setattr(session, "settings", replace(session.settings, drop_in=True))
        run.init_process_group("nccl" if run.device.type == "cuda" else "gloo")
        for ranks, is_local in (([[0, 1], [2, 3]], True), ([[0, 2], [1, 3]], False)):
            group, _ = dist.new_subgroups_by_enumeration(ranks)
            tensor, pushes = run.draw(0, 5, 7), run.stage.pushes()
            results.append(tensor if tensor.is_cuda else tensor.cpu())
            dist.all_reduce(results[-1], group=group)
            assert (group.name() != "gradsum") == (run.stage.pushes() == pushes) == is_local
    return [each.to(run.device) for each in results]
