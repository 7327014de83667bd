"""Drift is an error where it is certain, and else one warning. Other differences give neither."""

import contextlib
import copy
import itertools
import math
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.horovod as hvd
import gradsum.torch
from gradsum.errors import MismatchError
from gradsum.system.garbage import collect_garbage
from gradsum.worker.tensors import checksums
from tests.e2e.stage import scenario
from tests.support.polling import until
from tests.support.process_groups import process_group
from tests.worker.pipelines import LanguageModel, make_sgd, make_texts, shard


class Net(nn.Module):
    def __init__(self, max_norm=None):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(500, 4, max_norm=max_norm)
        self.body = nn.Linear(4, 4)
        self.head = nn.Linear(4, 1, bias=False)

    def forward(self, ids):
        return self.head(self.body(self.table(ids))).square().mean()


def sgd(*modules):
    return torch.optim.SGD([p for each in modules for p in each.parameters()], lr=0.05)


def train(stage, forward, optimizers, steps=4):
    for step in range(steps):
        for optimizer in optimizers:
            optimizer.zero_grad()
        forward(torch.tensor([100 * stage.rank + step + 1])).backward()
        for optimizer in optimizers:
            optimizer.step()


@contextlib.contextmanager
def expect(stage, *words, backend=None, **settings):
    """Run a job that must log one drift warning with these words or, without any, none."""
    if settings:
        stage.again(**settings)
    stage.notices.clear()
    with stage.listening(), contextlib.ExitStack() as stack:
        if backend:
            store = dist.FileStore(str(stage.folder / f"drift.{stage._jobs}"), stage.size)
            stack.enter_context(process_group(backend, store, stage.rank, stage.size))
        yield
        stage.again()
    found = [text for each in stage.gather(stage.notices) for text in each if "drifted" in text]
    assert len(found) == bool(words), found
    assert all(word in found[0] for word in words), found


def wrap_optimizer(model, optimizer, **options):
    return model, gradsum.DistributedOptimizer(optimizer, model=model, **options)


WAYS = {
    "model": (None, wrap_optimizer),
    "cross_barrier": (None, lambda m, o: wrap_optimizer(m, o, cross_barrier=True)),
    "nameless": (None, lambda m, o: (m, gradsum.DistributedOptimizer(o))),
    "horovod": (None, lambda m, o: (m, hvd.DistributedOptimizer(o, m.named_parameters()))),
    "gradsum's DDP": (None, lambda m, o: (gradsum.DistributedDataParallel(m), o)),
    "attach": ("gloo", lambda m, o: (gradsum.torch.attach(DistributedDataParallel(m)), o)),
    "backend": ("gradsum", lambda m, o: (DistributedDataParallel(m), o)),
}
OPTIMIZERS = ("model", "cross_barrier", "nameless", "horovod")
TORCH_DDP = ("attach", "backend")


@scenario()
def drift_of_a_second_optimizer_is_found(stage):
    for way in OPTIMIZERS:
        with expect(stage, "'head.weight' differs between ranks 0 and 1 after step 1", "wrapped"):
            model = Net()
            forward, optimizer = WAYS[way][1](model, sgd(model.table, model.body))
            train(stage, forward, [optimizer, sgd(model.head)])


@scenario()
def drift_of_max_norm_is_found(stage):
    for backend, wrap in WAYS.values():
        with expect(stage, "'table.weight'", "max_norm", backend=backend, drift="warn"):
            model = Net(max_norm=0.1)
            forward, optimizer = wrap(model, sgd(model))
            train(stage, forward, [optimizer])


@scenario()
def drift_of_an_unfrozen_parameter_is_found(stage):
    for backend, wrap in map(WAYS.get, TORCH_DDP):
        with expect(stage, "'head.weight'", "unfrozen", backend=backend, drift="warn"):
            model = Net()
            model.head.requires_grad_(False)
            forward, optimizer = wrap(model, sgd(model))
            train(stage, forward, [optimizer], 2)
            model.head.requires_grad_(True)
            train(stage, forward, [optimizer], 1)


@scenario()
def drift_in_the_last_step_is_found_although_the_model_is_freed(stage):
    for backend, wrap in map(WAYS.get, ("model", "nameless", "gradsum's DDP", "backend")):
        with expect(stage, "'body.bias'", "after step 3", backend=backend):
            model = Net()
            forward, optimizer = wrap(model, sgd(model))
            train(stage, forward, [optimizer], 3)
            model.body.bias.detach()[2] += stage.rank
            weight = weakref.ref(model.body.weight)
            del model, forward, optimizer
            if weight() is not None:
                collect_garbage()
            assert backend or weight() is None


@scenario(ranks=(4,))
def experts_of_a_freed_model_are_compared_only_with_their_replicas(stage):
    for way, change in itertools.product(("model", "nameless", "gradsum's DDP"), (0, 1)):
        with expect(stage, *["experts", "and 3 after step 3"] * change):
            torch.manual_seed(0)
            model = gradsum.moe.MoE(4, 2)  # the slices of stacked experts have the same name
            gradsum.moe.shard(model, replicas=2)
            forward, optimizer = WAYS[way][1](model, sgd(model))
            for _ in range(3):
                optimizer.zero_grad()
                forward(torch.randn(stage.size, 8, 4)[stage.rank]).square().mean().backward()
                optimizer.step()
            next(model.experts.parameters()).detach().add_(change * (stage.rank == 3))
            cycle = [model, forward, optimizer]
            cycle.append(cycle)  # the collector clears weak references before it runs finalizers
            del model, forward, optimizer, cycle
            collect_garbage()


@scenario()
def rank_0_may_load_other_weights_after_training(stage):
    for way, through_data in itertools.product(("model", "backend"), (False, True)):
        backend, wrap = WAYS[way]
        with expect(stage, backend=backend):
            model = Net()
            forward, optimizer = wrap(model, sgd(model))
            best = copy.deepcopy(model.state_dict())
            train(stage, forward, [optimizer])
            if stage.rank == 0:
                model(torch.tensor([1]))
                for name, parameter in model.named_parameters():
                    (parameter.data if through_data else parameter.detach()).copy_(best[name])


@scenario()
def parameters_that_differ_on_purpose_are_no_drift(stage):
    for backend, wrap in map(WAYS.get, ("model", *TORCH_DDP)):
        with expect(stage, backend=backend):
            model, unrelated = Net(), Net()
            model._ddp_params_and_buffers_to_ignore = ["head.weight"]
            forward, optimizer = wrap(model, sgd(model.table, model.body))
            train(stage, forward, [optimizer, sgd(model.head)])
            train(stage, unrelated, [sgd(unrelated)])
    with expect(stage, backend="gradsum"):
        model = DistributedDataParallel(Net(), find_unused_parameters=True)
        model.register_comm_hook(None, noop_hook)
        train(stage, model, [sgd(model)])


@scenario()
def weights_that_are_perturbed_inside_a_step_are_no_drift(stage):
    """As in sharpness-aware minimization."""
    for backend, wrap in map(WAYS.get, ("gradsum's DDP", "backend")):
        with expect(stage, backend=backend):
            model, ids = Net(), torch.tensor([stage.rank])
            forward, optimizer = wrap(model, sgd(model))
            for _ in range(4):
                with forward.no_sync():
                    forward(ids).backward()
                saved = model.head.weight.detach().clone()
                model.head.weight.data += model.head.weight.grad
                optimizer.zero_grad()
                forward(ids).backward()
                model.head.weight.data = saved
                optimizer.step()


@scenario()
def uneven_steps_are_no_drift(stage):
    with expect(stage):
        model, optimizer = wrap_optimizer(model := Net(), sgd(model))
        for steps in ((2, 5), (6, 3)):
            train(stage, model, [optimizer], stage.mine(*steps))
            gradsum.join()
    for backend, wrap in map(WAYS.get, TORCH_DDP):
        with expect(stage, backend=backend):
            forward, optimizer = wrap(model := Net(), sgd(model))
            for steps in ((2, 5), (6, 3)):
                with forward.join():
                    train(stage, forward, [optimizer], stage.mine(*steps))


@scenario()
def drift_is_found_where_local_steps_end(stage):
    for max_norm, words in ((None, ()), (0.1, ("'table.weight'",))):
        for slack in (0, 2, None):
            with expect(stage, *words):
                model = Net(max_norm)
                model.table.requires_grad_(False)
                if slack == 0:
                    with gradsum.LocalSGD(model, optimizer := sgd(model), 2):
                        train(stage, model, [optimizer], 5)
                else:
                    _, optimizer = wrap_optimizer(model, sgd(model), slack=slack)
                    train(stage, model, [optimizer])
                    optimizer.flush()


@scenario(services=("keys elastic",), long=True)
def drift_is_found_in_all_models_of_an_elastic_state(stage):
    with expect(stage, "'head.weight'"):
        model, other = Net(), Net()
        _, optimizer = wrap_optimizer(model, sgd(model))
        state = gradsum.State(model=model, optimizer=optimizer, other=other)
        for _ in state.steps(3):
            train(stage, model, [optimizer], 1)
            train(stage, other, [sgd(other.head)], 1)


@scenario(ranks=(4,), long=True, limit=60.0)
def drift_is_found_between_the_holders_of_a_stage(stage):
    for in_flight, drifts in itertools.product((None, 2), (False, True)):
        with expect(stage, *["between ranks"] * drifts, drift="warn" if drifts else "auto"):
            (batch,) = make_texts([12])
            options = {"example": batch, "device": "cpu", "stages": 2, "in_flight": in_flight}
            pipe = gradsum.Pipeline(LanguageModel(), make_sgd, **options)
            if drifts and stage.rank == 3:
                pipe.optimizer.param_groups[0]["params"][0].detach().add_(1.0)
            for _ in range(3):
                pipe.step(**shard(pipe, batch))
            pipe.flush()


@scenario(limit=60.0)
def drift_is_found_between_replicas_of_shards(stage):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    for backend, drifts in itertools.product(("gloo", "gradsum"), (False, True)):
        setting = "warn" if drifts else "auto"
        with expect(stage, *["'body.bias'"] * drifts, backend=backend, drift=setting):
            mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("node", "gpu"))
            mesh, model = mesh["gpu"] if backend == "gloo" else mesh, Net()
            fully_shard(model.body, mesh=mesh)
            fully_shard(model, mesh=mesh)
            if backend == "gloo":
                gradsum.torch.attach(model)
            model.body.bias.detach().to_local().add_(stage.rank * drifts)
            train(stage, model, [sgd(model)], 2)


@scenario(fails_job=True)
def drift_fails_the_job_or_is_ignored_as_the_setting_says(stage):
    def drift(steps):
        model, optimizer = wrap_optimizer(model := Net(max_norm=0.1), sgd(model))
        train(stage, model, [optimizer], steps)
        return optimizer

    stage.again(drift="off")
    with expect(stage):
        drift(2)
    stage.again(drift="error")
    with pytest.raises(MismatchError, match="'table.weight' differs"):
        drift(2)
        until(stage.session.check, 60.0, "the error")
    stage.again(drift="error")  # the error was raised, so shutdown() does not repeat it
    optimizer = drift(1)
    if stage.rank:
        stage.meet()
        with pytest.raises(MismatchError, match="after step 1"):
            gradsum.shutdown()
    else:
        gradsum.shutdown()
        stage.meet()
    del optimizer


@scenario()
def drift_of_a_large_parameter_is_found_section_by_section(stage):
    size = checksums.CPU_SECTION
    for way, where, step in (("model", ..., 1), ("model", -1, 7), ("backend", 5 * size // 4, 6)):
        backend, wrap = WAYS[way]
        words = f"'large' differs between ranks 0 and 1 after step {step};"
        spy = mock.patch.object(checksums, "_sum_bits", wraps=checksums._sum_bits)
        with expect(stage, words, backend=backend), spy as read:
            model = Net()
            model.large = nn.Parameter(torch.zeros(7 * size // 4), requires_grad=False)
            forward, optimizer = wrap(model, sgd(model.table, model.body, model.head))
            model.large[where] = stage.rank
            for _ in range(16):
                read.reset_mock()
                train(stage, forward, [optimizer], 1)
                assert sum(call.args[0].nbytes for call in read.call_args_list) < 1.1 * size
            assert not read.called  # the comparison that began after step 8 is complete


def shard_and_attach(model, _optimizer):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("node", "gpu"))["gpu"]
    return gradsum.torch.attach(fully_shard(model, mesh=mesh)), sgd(model)


OWN_WAYS = {way: WAYS[way] for way in WAYS if way != "backend"} | {
    "fsdp": ("gloo", shard_and_attach)
}


def shift_bias(model, amount):
    bias = model.body.bias.detach()
    (bias.to_local() if hasattr(bias, "to_local") else bias).add_(amount)


@contextlib.contextmanager
def open_group(stage, backend):
    store = dist.FileStore(str(stage.folder / f"group.{stage._jobs}"), stage.size)
    with process_group(backend or "gloo", store, stage.rank, stage.size):
        yield


@scenario(fails_job=True, limit=60.0)
def drift_of_a_summed_parameter_fails_the_job(stage):
    for way, (backend, wrap) in OWN_WAYS.items():
        with open_group(stage, backend):
            forward, optimizer = wrap(model := Net(), sgd(model))
            if way in OPTIMIZERS:
                train(stage, forward, [optimizer], 1)
                gradsum.flush()
            shift_bias(model, 0.01 * stage.rank)
            with pytest.raises(MismatchError, match="'body.bias' differs .* after step 1"):
                train(stage, forward, [optimizer], 1)
                until(stage.session.check, 60.0, "the error")
            stage.again()


@scenario(limit=60.0)
def drift_of_an_unedited_script_only_warns(stage):
    with expect(stage, "'table.weight'", backend="gradsum"):
        forward = DistributedDataParallel(Net(max_norm=0.1))
        train(stage, forward, [sgd(forward)])
        gradsum.save_checkpoint(stage.folder / "unedited", forward)


@scenario(limit=60.0)
def noise_for_a_pass_is_no_drift(stage):
    for backend, wrap in map(WAYS.get, ("model", "gradsum's DDP", "attach")):
        with expect(stage, backend=backend):
            forward, optimizer = wrap(model := Net(), sgd(model))
            for _ in range(4):
                clean = model.body.bias.detach().clone()
                model.body.bias.data.add_(stage.rank)
                optimizer.zero_grad()
                forward(torch.tensor([stage.rank])).backward()
                model.body.bias.data.copy_(clean)
                optimizer.step()


@scenario(limit=60.0)
def rounding_of_unlike_processors_is_no_drift(stage):
    kernels = mock.patch.object(
        torch.backends.cpu, "get_cpu_capability", return_value=stage.mine("AVX2", "DEFAULT")
    )
    for backend, wrap in map(WAYS.get, ("model", "attach")):
        with kernels, expect(stage, backend=backend):
            forward, optimizer = wrap(model := Net(), sgd(model))
            for _ in range(5):
                train(stage, forward, [optimizer], 1)
                model.body.weight.data.mul_(1 + 2**-23 * stage.rank)
            del model, forward, optimizer
            collect_garbage()


@scenario(limit=60.0)
def local_steps_by_hand_are_not_refused(stage):
    with expect(stage, "differs", backend="gloo"):
        forward, optimizer = WAYS["attach"][1](model := Net(), sgd(model))
        for _ in range(4):
            train(stage, forward, [optimizer], 1)
            with forward.no_sync():
                train(stage, forward, [optimizer], 1)
        gradsum.save_checkpoint(stage.folder / "local", model)


@scenario(limit=60.0)
def drifted_replicas_are_not_saved(stage):
    for way in "model", "cross_barrier", "gradsum's DDP", "attach":
        backend, wrap = OWN_WAYS[way]
        folder = stage.folder / f"saved {way}"
        with open_group(stage, backend):
            forward, optimizer = wrap(model := Net(), sgd(model))
            train(stage, forward, [optimizer], 3)
            gradsum.flush()
            shift_bias(model, 0.01 * stage.rank)
            with pytest.raises(MismatchError, match="nothing is saved.*body.bias.* ranks 0 and 1"):
                gradsum.save_checkpoint(folder, model)
            assert not folder.exists()
            stage.again()


@scenario(limit=60.0)
def rounding_and_own_parameters_are_saved(stage):
    model, folder = Net(), stage.folder / "rounded"
    _, optimizer = wrap_optimizer(model, sgd(model.table, model.body))
    train(stage, model, [optimizer, sgd(model.head)], 3)
    weight = model.table.weight.detach()
    if stage.rank:
        weight.copy_(weight.nextafter(torch.tensor(math.inf)))
    gradsum.save_checkpoint(folder, model)
    loaded = Net()
    gradsum.load_checkpoint(folder, loaded)
    torch.testing.assert_close(loaded.table.weight, weight)


@scenario(services=("keys elastic",), limit=60.0)
def autosave_keeps_the_checkpoint_from_before_a_drift(stage):
    model, optimizer = wrap_optimizer(model := Net(), sgd(model))
    state = gradsum.State(model=model, optimizer=optimizer)
    state.autosave(stage.folder / "autosave", every=3)
    with pytest.raises(MismatchError, match="nothing is saved"):
        for step in state.steps(9):
            train(stage, model, [optimizer], 1)
            shift_bias(model, stage.rank * (step == 5))
    assert state.step == 6
    stage.again()
    model, optimizer = wrap_optimizer(model := Net(), sgd(model))
    state = gradsum.State(model=model, optimizer=optimizer)
    state.autosave(stage.folder / "autosave")
    assert state.step == 3
