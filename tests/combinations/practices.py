"""Practices: what a training script does besides the plain loop.

A practice is a subclass of Plain with an entry in PRACTICES. Its docstring is its row in
docs/compatibility.md. An instance is the script of one rank. Workers call ``run``; the reference
calls ``prepare``, ``backward`` and ``update`` of one instance per rank, with no way attached.
"""

import contextlib
import copy
import math
import time
from typing import NamedTuple

import torch
import torch.distributed.checkpoint as dcp

import gradsum
from gradsum.worker.model_parallel.split.marking import mark_split
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.holders import Holders, set_holders
from tests.support.polling import until

STEPS = 8
MIDDLE = 4
"""The step before which a run is interrupted or changed. DiLoCo has a fragment in flight there."""


class History(NamedTuple):
    """What the reference needs to know about a run."""

    steps: int = STEPS
    rejoined: int | None = None  # the last rank was absent from step MIDDLE up to this one


class Plain:
    """a plain loop"""

    passes = 1
    uses_no_sync = False
    has_unused_parameters = False
    needs_process_group = False
    elastic = False
    split = None  # the name of the parameter that even and odd ranks do not share
    dtype = torch.float32
    bucket_cap_mb = 0.05  # several buckets, which DDP rebuilds after the first step

    def __init__(self, problem, rank, seed):
        self.rank = rank
        self.model = self.forward = problem(seed).to(self.dtype)
        self.optimizer = self.make_optimizer()
        self.way = None

    def make_optimizer(self, parameters=None, kind=torch.optim.SGD, **options):
        options = {"lr": self.model.lr, "momentum": self.model.momentum} | options
        return kind(parameters or self.model.parameters(), **options)

    def split_model(self):
        """Assign parameters to ranks, before the way is set up."""

    def set_up(self):
        """Add features of gradsum, after the way is set up."""

    def get_loss_scale(self):
        return 1.0

    def compute_loss(self, step, index, use_expert=True):
        return self.forward(self.model.make_batch(self.rank, step, index), use_expert)

    def prepare(self, step):
        self.optimizer.zero_grad()

    def backward(self, step, index):
        self.compute_loss(step, index).backward()

    def update(self):
        self.optimizer.step()

    def train(self, steps):
        for step in steps:
            self.prepare(step)
            for index in range(self.passes):
                held = self.uses_no_sync and index < self.passes - 1
                with self.way.no_sync() if held else contextlib.nullcontext():
                    self.backward(step, index)
            self.update()

    @classmethod
    def run(cls, worker):
        with worker.start_script() as script:
            script.train(range(STEPS))
        return History()


class Scaler(Plain):
    """`GradScaler`: overflows on one rank, a changing scale"""

    overflows = ((0, 0), (1, 2), (1, 6))  # (rank, step); step 2 ends a round of local steps

    def __init__(self, *args):
        super().__init__(*args)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2)

    def get_loss_scale(self):
        return self.scaler.get_scale()

    def backward(self, step, index):
        with contextlib.ExitStack() as stack:
            if (self.rank, step) in self.overflows:  # all other gradients stay finite
                stack.enter_context(self.model.second.weight.register_hook(self.overflow))
            self.scaler.scale(self.compute_loss(step, index)).backward()

    @staticmethod
    def overflow(gradient):
        return gradient.put(torch.tensor([5]), torch.tensor([math.inf]))

    def update(self):
        self.scaler.step(self.optimizer)
        self.scaler.update()


class FusedScaler(Scaler):
    """`GradScaler` with a fused optimizer"""

    overflows = ((1, 2), (0, 6))  # fused SGD leaves its momentum uninitialized if it skips step 0

    def make_optimizer(self):
        return super().make_optimizer(fused=True)


class Accumulation(Plain):
    """gradient accumulation"""

    passes = 2


class NoSync(Accumulation):
    """gradient accumulation with `no_sync()`"""

    uses_no_sync = True


class Clipping(Plain):
    """`clip_grad_norm_`"""

    def update(self):
        if self.way:
            self.way.synchronize()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.model.max_norm)
        super().update()


class Added(Plain):
    """`add_param_group` during training"""

    def make_optimizer(self):
        self.model.first.requires_grad_(False)
        return super().make_optimizer([p for p in self.model.parameters() if p.requires_grad])

    def prepare(self, step):
        if step == MIDDLE:
            self.model.first.requires_grad_(True)
            self.optimizer.add_param_group({"params": self.model.first.parameters()})
            if self.way:
                self.way.add_parameters()
        super().prepare(step)


class Frozen(Plain):
    """frozen parameters in the optimizer"""

    def make_optimizer(self):
        self.model.first.requires_grad_(False)
        return super().make_optimizer()


class AutoFreeze(Plain):
    """`AutoFreeze`"""

    def make_optimizer(self):
        model = self.model
        blocks = {name: model._modules.pop(name) for name in ("first", "second")}
        vars(model).update(blocks)
        model.blocks = torch.nn.ModuleList(blocks.values())
        return super().make_optimizer()

    def set_up(self):
        gradsum.AutoFreeze(self.forward, self.optimizer, blocks="blocks", schedule={MIDDLE - 1: 1})

    def prepare(self, step):
        if self.way is None:
            self.model.first.requires_grad_(step < MIDDLE - 1)
        super().prepare(step)


class Unused(Plain):
    """parameters that some or all ranks do not use in a step"""

    has_unused_parameters = True

    def compute_loss(self, step, index):
        return super().compute_loss(step, index, step % 4 in (self.rank % 2, 3))


class OptimizerWrapper(torch.optim.Optimizer):
    """Delegates to an optimizer without calling Optimizer.__init__, as accelerate's does."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    state = property(lambda self: self.optimizer.state)
    defaults = property(lambda self: self.optimizer.defaults)
    param_groups = property(lambda self: self.optimizer.param_groups)

    def state_dict(self):
        return self.optimizer.state_dict()

    def load_state_dict(self, state_dict):
        self.optimizer.load_state_dict(state_dict)

    def zero_grad(self, set_to_none=True):
        self.optimizer.zero_grad(set_to_none)

    def step(self, closure=None):
        return self.optimizer.step(closure)


class Wrapped(Plain):
    """an optimizer in a wrapper like accelerate's"""

    def make_optimizer(self):
        return OptimizerWrapper(super().make_optimizer())


class CountingSGD(torch.optim.SGD):
    """Halves the learning rate in every second call, so an extra call changes the result."""

    calls = 0

    def step(self, closure=None):
        self.calls += 1
        for group in self.param_groups:
            group["lr"] = self.defaults["lr"] / (1 + self.calls % 2)
        return super().step(closure)


class Derived(Plain):
    """an optimizer subclass that calls `super().step()`"""

    def make_optimizer(self):
        super().make_optimizer()  # from now on the base class runs the step hooks, too
        return super().make_optimizer(kind=CountingSGD)


class Rollback(Plain):
    """rollback to a checkpoint after a NaN"""

    def compute_loss(self, step, index):
        return super().compute_loss(step, index) * (math.nan if step > STEPS else 1.0)

    @classmethod
    def run(cls, worker):
        with worker.start_script() as script:
            state = script.way.make_state()
            script.train(range(MIDDLE))
            saved = copy.deepcopy(state.state_dict())
            script.train(range(STEPS, STEPS + 4))
            state.load_state_dict(saved)
            script.train(range(MIDDLE, STEPS))
        return History()


class Resume(Plain):
    """resuming from `State.state_dict()`, one file per rank"""

    def save(self, folder):
        torch.save(self.way.make_state().state_dict(), folder / f"checkpoint.{gradsum.rank()}")

    def load(self, folder):
        saved = torch.load(folder / f"checkpoint.{gradsum.rank()}", weights_only=True)
        self.way.make_state().load_state_dict(saved)

    @classmethod
    def run(cls, worker):
        """Both the job that saves and the one that resumes must equal the reference."""
        with worker.start_script() as script:
            script.train(range(MIDDLE))
            script.save(worker.stage.folder)
            script.train(range(MIDDLE, STEPS))
        worker.stage.again()
        with worker.start_script() as script:
            script.load(worker.stage.folder)
            script.train(range(MIDDLE, STEPS))
        return History()


class ResumeDcp(Resume):
    """resuming from torch.distributed.checkpoint"""

    needs_process_group = True

    def save(self, folder):
        dcp.save({"state": self.way.make_state()}, checkpoint_id=folder / "checkpoint")

    def load(self, folder):
        dcp.load({"state": self.way.make_state()}, checkpoint_id=folder / "checkpoint")


class Compiled(Plain):
    """`torch.compile` of the model and of `step()`"""

    bucket_cap_mb = 1  # the least that Dynamo accepts

    @classmethod
    def run(cls, worker):
        with worker.start_script() as script:
            if script.rank == 0:  # tracing takes longer than all the rest, so only one rank does
                torch.compiler.reset()  # Dynamo gives up after too many recompilations
                script.forward = torch.compile(script.forward, backend="eager")
            script.train([0])
            if script.rank == 0:  # with its state in place, the optimizer is traced only once
                script.update = torch.compile(script.update, backend="eager")
            script.train(range(1, STEPS))
        return History()


class BFloat16(Plain):
    """bfloat16 parameters"""

    dtype = torch.bfloat16


class Elastic(Plain):
    """an elastic job: a worker leaves, a new one joins"""

    elastic = True
    alone = False

    def compute_loss(self, step, index):
        # The result of LinearLoss is known only if no residual spans a change of the divisor.
        return super().compute_loss(step, index) * (not (self.alone and self.model.lossless))

    def train_until_complete(self, state, ranks):
        """Train until the job has had all its ranks again for some steps."""
        for step in state.steps(1000):
            self.alone = gradsum.size() < ranks
            if self.alone:
                time.sleep(0.02)
            elif state.rejoined is None:
                state.rejoined = step
            elif step == state.rejoined + STEPS - MIDDLE:
                return History(step, state.rejoined)
            self.train([step])
        raise TimeoutError("the new worker has not joined")

    @classmethod
    def run(cls, worker):
        stage = worker.stage
        with contextlib.suppress(SystemExit), worker.start_script() as script:
            state = script.way.make_state(rejoined=None)
            script.train(state.steps(MIDDLE))
            script.way.flush()
            if stage.rank == stage.size - 1:
                raise SystemExit
            until(lambda: gradsum.size() < stage.size, 60.0, "the last rank has left")
            stage.meet()
            return script.train_until_complete(state, stage.size)
        job = stage.session.settings.job
        gradsum.shutdown()
        stage.meet()
        stage.enter(job=job)
        with worker.start_script() as script:
            return script.train_until_complete(script.way.make_state(rejoined=None), stage.size)


class Experts(Plain):
    """experts that are sharded over the ranks"""

    # Even and odd ranks have different experts. Tokens stay on their rank, which keeps the
    # reference bit-exact; tests/e2e/scenarios/holders.py also exchanges them.
    split = "expert.weight"

    def __init__(self, problem, rank, seed):
        super().__init__(problem, rank, seed)
        if rank < 2 or seed == 0:  # the other workers receive it from the lowest holder
            self.model.expert.load_state_dict(problem(rank % 2).expert.state_dict())

    def split_model(self):
        index, size = self.rank % 2, gradsum.size()
        mark_split(default.get())
        holders = Holders(f"{self.split}.{index}", tuple(range(index, size, 2)), 1 / size)
        set_holders(self.model.expert, "weight", holders)


PRACTICES = {
    "plain": Plain,
    "scaler": Scaler,
    "fused_scaler": FusedScaler,
    "accumulation": Accumulation,
    "no_sync": NoSync,
    "clipping": Clipping,
    "added": Added,
    "frozen": Frozen,
    "auto_freeze": AutoFreeze,
    "unused": Unused,
    "wrapped": Wrapped,
    "derived": Derived,
    "rollback": Rollback,
    "resume": Resume,
    "resume_dcp": ResumeDcp,
    "compiled": Compiled,
    "bfloat16": BFloat16,
    "elastic": Elastic,
    "experts": Experts,
}

MIXES = (
    "scaler+accumulation+added",
    "fused_scaler+no_sync",
    "rollback+frozen+unused",
    "resume+clipping+wrapped+derived",
    "resume_dcp+bfloat16+plain",
    "elastic+auto_freeze",
    "experts+accumulation+unused",
)
"""Several practices in one script. They test their interplay, and cover all pairs in few cases."""

SCRIPTS = PRACTICES | {
    mix: type(mix, tuple(PRACTICES[name] for name in mix.split("+")), {}) for mix in MIXES
}
