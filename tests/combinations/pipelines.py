"""The cases of Pipeline, which runs the backward passes and the optimizer itself.

Two stages together play one rank of the reference, with a micro-batch for each backward pass.
"""

import contextlib
import itertools
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

import gradsum
from gradsum.errors import UsageError
from gradsum.worker.model_parallel.pipeline.allocation import Allocation, Allocator
from gradsum.worker.model_parallel.pipeline.partition import Layout
from tests.combinations import practices
from tests.combinations.cases import COMPRESSIONS, TOPOLOGIES
from tests.combinations.practices import MIXES, PRACTICES, History, OptimizerWrapper
from tests.combinations.problems import BATCH, Regression
from tests.combinations.reference import LockStep
from tests.combinations.ways import Way
from tests.combinations.worker import MACHINE_ID
from tests.e2e.stage import Scenario
from tests.support.process_groups import process_group

STAGES = 2
REFUSALS = {  # practice: part of the UsageError
    "no_sync": "cannot run inside no_sync()",
    "resume_dcp": "cannot save a split model",
    "compiled": "cannot cut a model inside DistributedDataParallel or torch.compile",
    "elastic": "elastic",
    "experts": "Pipeline does not support a model that is split",
}


class PipelineCase(NamedTuple):
    compression: str
    practice: str
    topology: str = "direct"
    replicas: int = 2
    stages: str = "given"

    way = "pipeline"

    @property
    def id(self):
        return "-".join(map(str, (self.way, *self)))

    @property
    def effective_compression(self):
        return self.compression

    @property
    def refusals(self):
        return [REFUSALS[name] for name in self.practice.split("+") if name in REFUSALS]


_MIXES = [mix for mix in MIXES if not REFUSALS.keys() & mix.split("+")]
QUICK = [PipelineCase("none", name, replicas=1) for name in (*_MIXES, "no_sync")]
QUICK.append(PipelineCase("none", "scaler+accumulation+added", replicas=1, stages="auto"))
CASES = [
    *QUICK,
    *(PipelineCase("none", name) for name in PRACTICES),
    *(PipelineCase("none", name, stages="auto") for name in PRACTICES),
    PipelineCase("topk:0.1+ef", "scaler+accumulation", stages="auto"),
    PipelineCase("none", "scaler+accumulation+added", "group", stages="auto"),
    *itertools.starmap(
        PipelineCase, itertools.product(COMPRESSIONS[1:], ("scaler+accumulation", "resume"))
    ),
    *(PipelineCase("none", "scaler+accumulation+added", name) for name in TOPOLOGIES),
]


class ChainedRegression(Regression):
    """Runs ``first`` and ``second`` one after the other, so that they can be blocks."""

    def forward(self, batch, use_expert):
        inputs, targets = batch.view(-1, *batch.shape[-3:]).transpose(0, 1).flatten(1, 2)
        hidden = self.second(self.first(inputs)[:, ::2].tanh()).tanh()
        output = self.last(hidden)
        if use_expert:
            output = output + self.expert(hidden)
        output = self.bias(output.unflatten(0, (-1, BATCH))).flatten(0, 1)
        return (output.float() - targets).square().mean()


class Pipelined(Way):
    """`Pipeline`"""

    def set_up(self):
        script, model = self.script, self.script.model
        is_compiled = isinstance(script, practices.Compiled)
        self.pipe = gradsum.Pipeline(
            torch.compile(model, backend="eager") if is_compiled else model,
            self.make_optimizer,
            **self.choose_layout(self.make_batch(3)),  # a step that uses all parameters
            adapt=(),
            device="cpu",
            microbatches=script.passes,
            loss_fn=lambda loss, factors: loss * factors.sum(),
            count_fn=lambda *_: 1,
            max_grad_norm=model.max_norm if isinstance(script, practices.Clipping) else None,
            scaler=getattr(script, "scaler", None),
            compression=self.compression,
        )
        script.forward, script.optimizer, script.train = self.pipe, self.pipe.optimizer, self.train
        with mock.patch.object(script, "optimizer", None):
            script.set_up()

    def choose_layout(self, example):
        stages = torch.arange(gradsum.size()).view(-1, STAGES).tolist()
        return {"example": example, "stages": stages, "cut": [1]}

    def make_optimizer(self, parameters):
        """Create the script's optimizer again, for the parameters of a stage."""
        inner = getattr(self.script.optimizer, "optimizer", self.script.optimizer)
        omitted = set(self.script.model.parameters()) - set(inner.param_groups[0]["params"])
        new = type(inner)([p for p in parameters if p not in omitted], **inner.defaults)
        return new if inner is self.script.optimizer else OptimizerWrapper(new)

    def make_batch(self, step):
        """Record what the script passes to the model, and by what it multiplies the loss."""
        script = self.script
        with mock.patch.object(script, "forward", mock.Mock(return_value=script.passes)) as forward:
            factors = [script.compute_loss(step, index) for index in range(script.passes)]
        batches, flags = zip(*(call.args for call in forward.call_args_list), strict=True)
        return torch.stack(batches), flags[0], torch.tensor(factors)

    def train(self, steps):
        script = self.script
        for step in steps:
            script.prepare(step)
            with contextlib.ExitStack() as stack:
                if (script.rank, step) in getattr(script, "overflows", ()):
                    stack.enter_context(script.model.second.weight.register_hook(script.overflow))
                if script.uses_no_sync:
                    stack.enter_context(script.optimizer.no_sync())
                self.pipe.step(*self.make_batch(step))


class Allocated(Pipelined):
    """``stages="auto"``. The ranks measure themselves, but the layout is that of the reference."""

    def choose_layout(self, example):
        layouts = [Layout(tuple(r), (0, 1, 2)) for r in super().choose_layout(example)["stages"]]
        passes = (self.script.passes,) * len(layouts)
        found = Allocation(layouts, passes, passes)
        self.stack.enter_context(mock.patch.object(Allocator, "allocate", return_value=found))
        batches, flag, factors = example
        copies = gradsum.size()
        whole = torch.cat([batches] * copies), flag, factors.repeat(copies)
        return {"example": whole, "stages": "auto"}


def find_practice(case):
    return type(case.practice, tuple(PRACTICES[name] for name in case.practice.split("+")), {})


def make_script(case, replica, seed):
    script = find_practice(case)(ChainedRegression, replica, seed)
    if not hasattr(model := script.model, "blocks"):
        blocks = {name: model._modules.pop(name) for name in ("first", "second")}
        vars(model).update(blocks)
        model.blocks = nn.ModuleList(blocks.values())
    return script


class Worker:
    def __init__(self, stage):
        self.stage, self.weights = stage, []
        self.case = next(case for case in CASES if case.id == stage.name)

    @contextlib.contextmanager
    def start_script(self):
        case, stage = self.case, self.stage
        replica = stage.rank // STAGES
        script = make_script(case, replica, len(self.weights) * stage.size + replica)
        with contextlib.ExitStack() as stack:
            if script.needs_process_group or case.topology == "group":
                stack.enter_context(mock.patch(MACHINE_ID, lambda: str(replica)))
                store = dist.FileStore(str(stage.folder / "store"), stage.size)
                stack.enter_context(process_group("gloo", store, stage.rank, stage.size))
            script.split_model()
            way = Allocated if case.stages == "auto" else Pipelined
            script.way = way(script, case.compression, stack)
            yield script
            self.weights.append(dict(gradsum.full_state_dict(script.model)))


def run_case(stage):
    worker = Worker(stage)
    try:
        find_practice(worker.case).run(worker)
    except (UsageError, practices.dcp.CheckpointException) as error:
        stage.meet()
        return {"refusal": str(error)}
    scripts = [make_script(worker.case, replica, 0) for replica in range(worker.case.replicas)]
    with np.errstate(all="ignore"):
        expected = LockStep(scripts, worker.case.compression, 1, False).run(History())[0]
    tolerance = 1e-6 if "clipping" in worker.case.practice else 0.0  # stages add up their norms
    runs = [expected] * (len(worker.weights) or 1)
    torch.testing.assert_close(worker.weights, runs, rtol=0, atol=tolerance)
    return {"refusal": ""}


def make_scenario(case):
    service = TOPOLOGIES[case.topology].service + " elastic" * find_practice(case).elastic
    ranks = STAGES * case.replicas
    return Scenario(case.id, run_case, ranks, service, limit=60.0, long=False, fails_job=False)


run_case.scenarios = [make_scenario(case) for case in CASES]
