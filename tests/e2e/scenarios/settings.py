"""Every worker setting with every front end: it acts, or rank 0 says once that it does not."""

from __future__ import annotations

import contextlib
import math
import re
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.horovod as hvd
import gradsum.torch
from gradsum.errors import ConfigError, NonFinite
from gradsum.proto.job_description import CHOICES, SIZES
from gradsum.settings.table import options
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.optimizer.parameters import Tracked
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.drift import DriftCheck
from tests.e2e.scenarios.backend import group
from tests.e2e.stage import Stage, equal, scenario
from tests.support.process_groups import KEPT

OF_SESSION = """coordinator job rank world_size local_rank local_size restart_count launcher node
    node_size keys encrypt cipher transport connections io_threads credit_bytes heartbeat suspect
    lease connect_timeout start_timeout stall_warning stall_timeout request_timeout shutdown_timeout
    log_level log_format flight condense extend_lease auto_relay staging_bytes site
    payload_threads owner private_key""".split()
"""These act below all front ends."""
OF_ONE_CALL = """collectives compare differentiable drop_in gather_cache_bytes
    compare_all divide_last nonblocking one_hop override_backend survivor_saves table_servers
    verify""".split()
OF_LISTENERS = ["advertise", "bind", "http", "http_token", "insecure", "port_range"]
OF_SERVICE = {
    "drain_timeout": 7,
    "max_job_bytes": 7,
    "max_tensors": 7,
    "park_bytes": 7,
    "reclaim_after": 7,
    "skew_bytes": 7,
    "tune_file": "tuned.json",
}
JOBS = (
    {"share_gradients": True, "drift": "error", "checksum": True, "nan_guard": True},
    {"compression": "bf16", "strict": True},
    {"local": "group", "schedule": "fifo", "trace": "traces"},
)
"""The settings that depend on the front end, in groups that do not affect each other."""
IGNORED = {
    "optimizer": "",
    "cross_barrier": "",
    "horovod": "",
    "byteps_ddp": "",
    "attach": "share_gradients",
    "node_ddp": "share_gradients",
    "fsdp": "compression local share_gradients",
    "node_fsdp": "compression local share_gradients",
    "backend_ddp": "compression share_gradients",
    "backend_hsdp": "compression share_gradients",
    "backend_by_hand": "compression drift share_gradients",
    "push_pull": "compression drift local share_gradients",
    "allreduce": "compression drift local share_gradients",
    "local_sgd": "local share_gradients",
    "diloco": "local share_gradients",
    "window": "local share_gradients",
    "unbounded": "compression local share_gradients",
    "pipeline": "checksum local",
    "waves": "checksum local share_gradients",
    "tables": "compression local schedule share_gradients trace",  # over TCP, with keys
}
WIDTH = 512  # a weight is too large to be packed
sgd = partial(torch.optim.SGD, lr=0.01)


def set_up(kind, stack):
    """Return a model, and a function that trains it for a step with a factor on the loss."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False))
    inputs = torch.randn(2, 4, WIDTH)[gradsum.rank()]
    if kind in ("pipeline", "waves"):
        model.append(nn.Tanh())
        more = {"in_flight": 2} if kind == "waves" else {"microbatches": 2}
        loss = nn.functional.mse_loss
        pipe = gradsum.Pipeline(model, sgd, example=(inputs,) * 2, loss_fn=loss, stages=1, **more)
        return model, lambda factor: (pipe.step(inputs, inputs * factor), pipe.flush())
    if kind == "tables":
        model.insert(0, gradsum.HostedEmbedding("items", 4, WIDTH, lr=0.1, partitions=1))
        inputs = torch.tensor([gradsum.rank()])
    if kind.endswith("sdp"):
        mesh = init_device_mesh("cpu", (dist.get_world_size(), 1), mesh_dim_names=("node", "gpu"))
        fully_shard(model, mesh=mesh if kind == "backend_hsdp" else mesh["gpu"])
    elif kind in ("attach", "node_ddp", "backend_ddp"):
        model = DistributedDataParallel(model)
    elif kind == "byteps_ddp":
        model = gradsum.DistributedDataParallel(model)
    if kind in ("attach", "node_ddp", "fsdp", "node_fsdp"):
        gradsum.torch.attach(model)
    optimizer = sgd(model.parameters())
    wrap = partial(gradsum.DistributedOptimizer, optimizer, model=model)
    {
        "optimizer": wrap,
        "tables": wrap,
        "cross_barrier": partial(wrap, cross_barrier=True),
        "window": partial(wrap, window=2),
        "unbounded": partial(wrap, slack=None),
        "horovod": lambda: hvd.DistributedOptimizer(optimizer, model.named_parameters()),
        "local_sgd": lambda: stack.enter_context(gradsum.LocalSGD(model, optimizer, 2)),
        "diloco": lambda: stack.enter_context(
            gradsum.DiLoCo(model, optimizer, sgd(model.parameters()), 2)
        ),
    }.get(kind, list)()
    by_hand = {
        "backend_by_hand": dist.all_reduce,
        "push_pull": partial(gradsum.push_pull_inplace, name="gradient"),
        "allreduce": partial(hvd.allreduce_, name="gradient"),
    }

    def step(factor):
        optimizer.zero_grad()
        (model(inputs).mean() * factor).backward()
        if kind in by_hand:
            by_hand[kind](model[0].weight.grad)
        optimizer.step()

    return model, step


def spy_on(stack, kind, name):
    patch = mock.patch.object(kind, name, autospec=True, side_effect=getattr(kind, name))
    return stack.enter_context(patch)


def list_reported(notices):
    pattern = r"GRADSUM_(\w+)=[^;]* does not apply"
    return sorted(name.lower() for text in notices for name in re.findall(pattern, text))


def check_job(stage, kind, settings, number):
    stage.again(transport="auto", **settings)
    stage.notices.clear()
    ignored = settings.keys() & IGNORED[kind].split()
    with stage.listening(), contextlib.ExitStack() as stack:
        if kind.startswith("node"):
            gradsum.torch.init_node_group("gloo")
        else:
            store = dist.FileStore(str(stage.folder / f"store {kind} {number}"), 2)
            backend = "gradsum" if kind.startswith("backend") else "gloo"
            dist.init_process_group(backend, store=store, rank=stage.rank, world_size=2)
        KEPT.append(dist.group.WORLD)
        stack.callback(dist.destroy_process_group)
        shares = spy_on(stack, Tracked, "_open_shared")
        compares = spy_on(stack, DriftCheck, "__init__")
        registers = mock.Mock(wraps=stage.session.register)
        stack.enter_context(mock.patch.object(stage.session, "register", registers))
        assert gradsum.push_pull(torch.tensor(math.inf), name="metric").isinf()
        model, step = set_up(kind, stack)
        step(1.0), step(1.0), gradsum.flush()
        specs = [spec for call in registers.call_args_list for spec in call.args[0]]
        acts = {
            "compression": any(spec.wire == "bfloat16" for spec in specs),
            "drift": compares.called,
            "local": kind == "node_ddp" or default.get().features.find(MachineRanks),  # one rank
            "share_gradients": shares.called,
        }
        equal([name for name in settings.keys() - ignored if not acts.get(name, True)], [])
        equal(list_reported(stage.notices), stage.mine(sorted(ignored), []), str(settings))
        if "nan_guard" in settings and kind not in ("pipeline", "waves"):
            check_guard(stage, model, step)


def check_guard(stage, model, step):
    with pytest.raises(NonFinite, match=rf"rank {stage.rank}") as caught:
        step(math.nan)
    assert caught.value.tensor.endswith(".weight"), caught.value
    assert all(getattr(p, "_local_tensor", p).isfinite().all() for p in model.parameters())


def cross(kind):
    def act(stage: Stage) -> None:
        for number, settings in enumerate(({}, *JOBS)):
            folder = {"trace": str(stage.folder / "traces")} if "trace" in settings else {}
            check_job(stage, kind, settings | folder, number)

    act.__name__ = f"settings_with_{kind}"
    return scenario(services=("keys" if kind == "tables" else "plain",), limit=60.0)(act)


globals().update({f"settings_with_{kind}": cross(kind) for kind in IGNORED})


@scenario(ranks=(1,), services=("alone",))
def settings_are_all_listed(stage: Stage) -> None:
    groups = (OF_SESSION, OF_ONE_CALL, OF_LISTENERS, OF_SERVICE, CHOICES, SIZES, *JOBS)
    equal({name for names in groups for name in names} ^ {o.name for o in options()}, set())


@scenario()
def settings_of_the_job_apply_and_those_of_the_service_are_refused(stage: Stage) -> None:
    def read_plan():
        plan = stage.session.io_thread.core.plan.message
        return plan.deterministic, plan.pack_bytes

    usual = read_plan()
    for name, value in OF_SERVICE.items():
        with pytest.raises(ConfigError, match=f"--{name.replace('_', '-')} cannot apply"):
            stage.again(**{name: value})
    stage.again(deterministic=True, pack_bytes=7)
    equal(read_plan(), (True, 7))
    variables = {"GRADSUM_DETERMINISTIC": "1", "GRADSUM_PACK_BYTES": "0", "GRADSUM_PARK_BYTES": "7"}
    with mock.patch.dict("os.environ", variables):
        stage.again()
    equal(read_plan(), (True, 0))
    stage.again()
    equal(read_plan(), usual)


@scenario(ranks=(1,), services=("alone",))
def nan_guard_in_pipelines(stage: Stage) -> None:
    """Their errors end the job, so that two ranks would race."""
    for kind in ("pipeline", "waves"):
        stage.again(nan_guard=True)
        gradsum.suspend()
        gradsum.resume(1, 0)  # the next job has a guard too
        model, step = set_up(kind, None)
        step(1.0)
        check_guard(stage, model, step)


@scenario(services=("keys",))
def nan_guard_keeps_the_rows_of_a_table(stage: Stage) -> None:
    stage.again(nan_guard=True)
    table, ids = gradsum.HostedEmbedding("items", 4, 2, lr=0.1), torch.arange(4)
    optimizer, before = gradsum.DistributedOptimizer(sgd(table.parameters())), table(ids)
    with optimizer.no_sync():  # else the hook of the anchor may raise first
        (before.sum() * math.inf).backward()
    with pytest.raises(NonFinite, match="not finite"):
        optimizer.step()
    equal(table(ids), before)


@scenario()
def nan_guard_passes_what_no_optimizer_applies(stage: Stage) -> None:
    stage.again(nan_guard=True)
    with group(stage), stage.listening():
        dist.all_reduce(torch.tensor(math.nan))
        for fused in (False, True):
            model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
            weight = nn.init.zeros_(model.module.weight)
            optimizer, scaler = sgd([weight], lr=1.0, fused=fused), torch.amp.GradScaler("cpu")
            for value in (1.0, stage.mine(1.0, math.inf), 1.0):
                optimizer.zero_grad()
                scaler.scale(model(torch.tensor([value]))).backward()
                scaler.step(optimizer)
                scaler.update()
            equal(weight.item(), -2.0)
        equal(sum("nan_guard" in text for text in stage.notices), stage.mine(0, 1))
        with pytest.raises(NonFinite, match="'module.weight'"):
            optimizer.step(lambda: model(torch.tensor([stage.mine(1.0, math.nan)])).backward())
        equal(weight.item(), -2.0)
    stage.again()
    optimizer.step()
    assert weight.isnan(), "the guard ends with its job"
