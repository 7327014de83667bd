"""Mistakes between nodes are named, with adapters, dropout, accumulation and GradScaler."""

import contextlib
import copy
import math
import re
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DistributedSampler

import gradsum
import gradsum.torch
from gradsum.errors import MismatchError, NonFinite, UsageError
from gradsum.system.garbage import collect_garbage
from tests.e2e.stage import scenario
from tests.support.polling import until

ALARM = re.compile("same data|learning rates.* differ|optimizer states|not summed|bypass")
elastic = scenario(services=("keys elastic",))
_groups = []  # never freed; see process_groups.py


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Linear(8, 8).requires_grad_(False)
        self.down, self.up = nn.Linear(8, 4, bias=False), nn.Linear(4, 8, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, *, inputs, dropout):
        inputs = inputs() if callable(inputs) else inputs
        adapted = self.up(self.down(nn.functional.dropout(inputs, dropout)))
        return (self.base(inputs) + adapted).square().mean()


class Script:
    def __init__(self, stage, way, attach=True, scale=4.0):
        self.rank, self.model = stage.rank, Adapted()
        if way != "single" and not dist.is_initialized():
            gradsum.torch.init_node_group()
        if way == "ddp":
            self.model = DistributedDataParallel(self.model)
        elif way == "fsdp":
            from torch.distributed.fsdp import fully_shard

            fully_shard(self.model, mesh=dist.device_mesh.init_device_mesh("cpu", (1,)))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.01)
        if attach and way in ("ddp", "fsdp"):
            gradsum.torch.attach(self.model)
        elif attach:
            self.optimizer = gradsum.DistributedOptimizer(
                self.optimizer, model=self.model, backward_passes_per_step=2
            )
        self.scaler = torch.amp.GradScaler("cpu", scale or 1.0, enabled=bool(scale))
        torch.manual_seed(stage.rank)

    def train(self, steps, same=False, opaque=False, factor=1.0):
        for step in steps:
            self.optimizer.zero_grad()
            generator = torch.Generator().manual_seed(2 * step + self.rank * (not same))
            for x in torch.randn(2, 4, 8, generator=generator):
                loss = self.model(inputs=x.clone if opaque else x, dropout=0.5 * (not opaque))
                self.scaler.scale(loss * factor).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()


def leave():
    gradsum.shutdown()
    if dist.is_initialized():
        _groups.append(dist.group.WORLD)
        dist.destroy_process_group()


@contextlib.contextmanager
def expect(stage, *patterns):
    """Run a job that must log one warning for each pattern, and no other."""
    if patterns:
        leave()
        stage.again(drift="warn")
    stage.notices.clear()
    with stage.listening():
        yield
        gradsum.barrier()
        leave()
        stage.again()
    found = [text for each in stage.gather(stage.notices) for text in each if ALARM.search(text)]
    assert len(found) == len(patterns), (patterns, found)
    assert all(re.search(pattern, "\n".join(found)) for pattern in patterns), found


@contextlib.contextmanager
def expect_unequal_rates(stage, way, *patterns):
    """A wrapped optimizer refuses the step. Other front ends only warn."""
    if way in ("ddp", "fsdp"):
        with expect(stage, *patterns):
            yield
        return
    with pytest.raises(gradsum.errors.MismatchError, match="learning rates of opt0 differ"):
        yield
    stage.meet()
    leave()
    stage.again()


def train_through_a_join(stage, way, left_out=None):
    def start():
        script = Script(stage, way)
        scheduler = torch.optim.lr_scheduler.LambdaLR(script.optimizer, lambda n: 1 / (n + 1))
        parts = {"optimizer": script.optimizer, "scheduler": scheduler, "scaler": script.scaler}
        parts.pop(left_out, None)
        return script, scheduler, gradsum.State(model=script.model, together=0, **parts)

    script, scheduler, state = start()
    for step in state.steps(3):
        script.train([step])
        scheduler.step()
    job = stage.session.settings.job
    drift = stage.session.settings.drift
    if stage.rank:
        leave()
    else:
        until(lambda: gradsum.size() == 1, 60.0, "rank 1 has left")
    stage.meet()
    if stage.rank:
        stage.enter(job=job, drift=drift)
        stage._jobs -= 1
        script, scheduler, state = start()
    for step in state.steps(3000):
        script.train([step])
        scheduler.step()
        state.together += gradsum.size() == 2
        if state.together == 5:
            return
        time.sleep(0.02 * (not state.together))
    raise TimeoutError("rank 1 has not joined")


@elastic
def a_model_can_be_exported_while_its_inputs_are_sampled(stage):
    gradsum.torch.init_node_group()
    sampler = DistributedSampler(range(4))
    for has_loop in False, True:
        model = nn.Linear(2, 1)
        optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters()), model=model)
        for _ in gradsum.State(model=model).steps(2) if has_loop else range(2):
            optimizer.zero_grad()
            model(torch.randn(2)).backward()
            optimizer.step()
        assert bool(model._forward_pre_hooks) != has_loop
        for each in copy.deepcopy(model), model:
            if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript
                assert torch.jit.script(each)(torch.zeros(2)) == model.bias
    del sampler
    leave()


def check_outcomes(stage, way):
    with expect(stage):  # each node draws its own dropout masks
        Script(stage, way).train(range(4), same=True)
    with expect(stage, "identical gradients"):
        Script(stage, way).train(range(4), same=True, opaque=True)
    with expect(stage):  # overflows and zeros are equal everywhere
        script = Script(stage, way)
        script.train(range(3), factor=float("inf"))
        script.train(range(33), factor=0.0)
        assert "outcomes" not in str(
            [h.__module__ for h in script.model._forward_pre_hooks.values()]
        )
    with expect_unequal_rates(
        stage, way, "learning rates differ between ranks 0 and 1 before step 8"
    ):
        script = Script(stage, way)
        for step in range(8):
            script.optimizer.param_groups[0]["lr"] = 0.01 * (1 + stage.rank * (step == 5))
            script.train([step])
    with expect(stage, "AdamW were not summed" if way == "single" else "AdamW.*attach"):
        Script(stage, way, attach=False).train(range(4))
    with expect(stage):
        train_through_a_join(stage, way)
    with expect(stage):  # a scheduler that the State does not name is continued too
        train_through_a_join(stage, way, "scheduler")
    with expect_unequal_rates(
        stage, way, "learning rates", "optimizer states differ.*'step' of 'down.weight'"
    ):
        train_through_a_join(stage, way, "optimizer")


@elastic
def outcomes_of_ddp(stage):
    check_outcomes(stage, "ddp")
    with expect(stage):
        model = Script(stage, "ddp").model
        master = model.module.up.weight.detach().double()
        optimizer = torch.optim.SGD([master, model.module.down.weight], 0.1)
        for _ in range(4):
            model(inputs=torch.randn(4, 8), dropout=0.0).backward()
            master.grad = model.module.up.weight.grad.double()
            optimizer.step()
    with expect(stage, "not summed between nodes"):
        script = Script(stage, "ddp")
        wrapper = script.model
        script.model = wrapper.module
        script.train(range(4))
    with expect(stage, "not summed between nodes"):
        scripts = Script(stage, "ddp"), Script(stage, "ddp", attach=False)
        for step in range(4):
            for script in scripts:
                script.train([step])


@elastic
def outcomes_of_fsdp(stage):
    check_outcomes(stage, "fsdp")


@elastic
def nodes_save_nothing_if_their_weights_have_drifted(stage):
    for way in "ddp", "fsdp":
        with expect(stage):
            script = Script(stage, way)
            folder = stage.folder / f"drifted {way}"
            script.train(range(3))
            gradsum.save_checkpoint(folder, script.model)
            files = sorted(folder.iterdir())
            list(script.model.parameters())[-1].detach().add_(stage.rank)
            with pytest.raises(MismatchError, match="nothing is saved.*up.weight"):
                gradsum.save_checkpoint(folder, script.model)
            assert sorted(folder.iterdir()) == files


@contextlib.contextmanager
def expect_error(stage, pattern):
    """Run a job that the coordinator must end. DDP wraps the error of a hook."""
    with pytest.raises((MismatchError, RuntimeError), match=pattern):
        yield
        until(stage.session.check, 60.0, "the error")
    with contextlib.suppress(MismatchError):
        leave()
    leave()
    stage.again()


class OwnSampler(DistributedSampler):
    pass


@scenario(services=("keys elastic",), fails_job=True, limit=60.0)
def certain_mistakes_between_nodes_fail_the_job(stage):
    for way in "ddp", "fsdp":
        with expect_error(stage, "same data.* DistributedSampler"):
            script = Script(stage, way)
            script.sampler = OwnSampler(range(8))
            script.train(range(2), same=True)
        del script
        collect_garbage()
        with expect_error(stage, "same data.* identical gradients"):
            Script(stage, way).train(range(2), same=True, opaque=True)
    with expect_error(stage, "learning rates differ"):
        script = Script(stage, "ddp")
        script.optimizer.param_groups[0]["lr"] = 0.01 + 1e-6 * stage.rank
        script.train([0])
    with expect_error(stage, "optimizer states differ.*'betas'"):
        script = Script(stage, "ddp")
        script.optimizer.param_groups[0]["betas"] = stage.mine(0.9, 0.8), 0.999
        script.train([0])
    with expect(stage):  # a sampler for an evaluation, and a rate that differs in its last bit
        script = Script(stage, "ddp")
        script.sampler = DistributedSampler(range(8))
        script.optimizer.param_groups[0]["lr"] = stage.mine(0.01, math.nextafter(0.01, 1))
        script.train(range(4))


class Remembering(torch.optim.SGD):
    """Keeps a value of this rank in its state, as SAM keeps its perturbation."""

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["own"] = torch.full_like(parameter, gradsum.rank())
        return super().step(closure)


@scenario(services=("keys elastic",), limit=60.0)
def the_state_of_an_unknown_optimizer_may_differ(stage):
    script = Script(stage, "ddp")
    script.optimizer = Remembering(script.model.parameters(), 0.01)
    with stage.listening():
        script.train(range(4))
        gradsum.assert_in_sync(script.model)
    assert any("optimizer states differ" in text for text in stage.gather(stage.notices)[0])
    leave()


@scenario(services=("keys elastic",), limit=60.0)
def a_model_that_is_not_attached_takes_no_step(stage):
    def require_refusal(script):
        with pytest.raises(UsageError, match="(?s)AdamW are not summed between nodes.*attach"):
            script.train([0])

    for way in "ddp", "fsdp":
        with expect(stage):
            other = Script(stage, way)
            other.train([0])
            gradsum.broadcast_parameters({"noise": torch.ones(99)}, root_rank=0)
            script = Script(stage, way, attach=False)
            require_refusal(script)
            assert not script.optimizer.state
        with expect(stage):
            script = Script(stage, way, attach=False)
            with gradsum.LocalSGD(script.model, script.optimizer, 2):
                script.train(range(2))
    with expect(stage):  # nothing covers the model after the block
        script = Script(stage, "ddp", attach=False)
        with gradsum.LocalSGD(script.model, script.optimizer, 2):
            script.train([0])
        require_refusal(script)
    with expect(stage):
        script = Script(stage, "ddp", attach=False)
        script.model(inputs=torch.randn(4, 8), dropout=0.0).backward()
        for name in "up", "down":
            weight = getattr(script.model.module, name).weight
            weight.grad = gradsum.push_pull(weight.grad, name=name)
        script.optimizer.step()
        stage.same(*script.model.parameters())
    with expect(stage):
        script = Script(stage, "ddp", attach=False)
        wrapper = script.model
        script.model = wrapper.module
        script.optimizer = gradsum.DistributedOptimizer(
            script.optimizer, model=script.model, backward_passes_per_step=2
        )
        script.train(range(2))
    stage.again(drift="off")
    with expect(stage):
        Script(stage, "ddp", attach=False).train(range(4))


@elastic
def outcomes_of_single_workers(stage):
    check_outcomes(stage, "single")


@scenario(services=("keys elastic",), long=True)
def outcomes_of_wrapped_optimizers_on_nodes(stage):
    check_outcomes(stage, "optimizer")


@scenario(services=("keys elastic",), long=True)
def outcomes_do_not_recompile_a_model(stage):
    graphs = []
    with expect(stage):
        script = Script(stage, "ddp")
        script.model = torch.compile(script.model, backend=lambda g, _: graphs.append(g) or g)
        script.train(range(4))
    assert len(graphs) == 1, graphs


@elastic
def a_sharded_node_with_nan_fails_alone(stage):
    stage.again(nan_guard=True)
    factor = stage.mine(1.0, float("nan"))
    script = Script(stage, "fsdp")
    script.train([0], factor=factor)
    assert script.scaler.get_scale() == 2.0  # all nodes have skipped the step
    script = Script(stage, "fsdp", scale=None)
    with pytest.raises(NonFinite, match="rank 1") if stage.rank else contextlib.nullcontext():
        script.train(range(3), factor=factor)
    assert stage.rank or all(p.to_local().isfinite().all() for p in script.model.parameters())
    leave()
