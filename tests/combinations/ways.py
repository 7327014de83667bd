"""Ways to train: the lines that a user adds to a script.

A way is a subclass of Way with an entry in WAYS. Its docstring is its column in
docs/compatibility.md, and ``reference`` computes what it must give.
"""

import contextlib
from functools import partial

import torch
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.torch
from tests.combinations.reference import LocalSteps, LockStep, WrappedModel


class Way:
    reference = LockStep
    backend = None  # of the process group that it needs
    compresses = True
    deterministic = True

    def __init__(self, script, compression, stack):
        """stack: an ExitStack that is closed after the last step."""
        self.script = script
        self.compression = compression
        self.stack = stack
        self.parts = {}
        self.set_up()

    def set_up(self):
        raise NotImplementedError

    def no_sync(self):
        return contextlib.nullcontext()

    def synchronize(self):
        """Complete the gradients, before the script reads them."""

    def flush(self):
        """Give all ranks the same weights."""

    def add_parameters(self):
        """React to parameters that have become trainable."""

    def make_state(self, **values):
        script = self.script
        return gradsum.State(model=script.model, optimizer=script.optimizer, **self.parts, **values)


class Optimizer(Way):
    """`DistributedOptimizer`"""

    def set_up(self, **options):
        script = self.script
        if not script.elastic and "slack" not in options:
            gradsum.broadcast_parameters(script.model.state_dict(), root_rank=0)
        script.optimizer = gradsum.DistributedOptimizer(
            script.optimizer, model=script.model, compression=self.compression, **options
        )

    def no_sync(self):
        return self.script.optimizer.no_sync()

    def synchronize(self):
        self.script.optimizer.synchronize()

    def flush(self):
        self.script.optimizer.flush()


class CrossBarrier(Optimizer):
    """`cross_barrier`"""

    def set_up(self):
        super().set_up(cross_barrier=True)


class GradsumDdp(Way):
    """gradsum's DDP"""

    reference = WrappedModel

    def set_up(self):
        script = self.script
        script.forward = gradsum.DistributedDataParallel(script.model, compression=self.compression)

    def no_sync(self):
        return self.script.forward.no_sync()


class TorchDdp(GradsumDdp):
    reference = partial(LockStep, every_pass=True, sends_zeros=True)

    def set_up(self):
        self.script.forward = DistributedDataParallel(
            self.script.model,
            bucket_cap_mb=self.script.bucket_cap_mb,
            find_unused_parameters=self.script.has_unused_parameters,
        )

    def add_parameters(self):
        self.script.forward = None
        self.set_up()  # as torch requires


class Attach(TorchDdp):
    """`attach`"""

    backend = "gloo"

    def set_up(self):
        super().set_up()
        gradsum.torch.attach(self.script.forward, self.compression)


class Backend(TorchDdp):
    """the backend"""

    backend = "gradsum"
    compresses = False


class LocalSgd(Way):
    """`LocalSGD`"""

    reference = partial(LocalSteps, sync_every=3)

    def set_up(self):
        self.block = self.stack.enter_context(
            self.make_block(self.script.model, self.script.optimizer)
        )

    def make_block(self, model, optimizer):
        return gradsum.LocalSGD(model, optimizer, 3, compression=self.compression)

    def flush(self):
        self.block.flush()


class DiLoCo(LocalSgd):
    """`DiLoCo`"""

    make_outer = partial(torch.optim.SGD, lr=0.5, momentum=0.5, nesterov=True)
    reference = partial(LocalSteps, sync_every=3, fragments=2, overlap=1, make_outer=make_outer)

    def make_block(self, model, optimizer):
        outer = self.parts["outer"] = DiLoCo.make_outer(model.parameters())
        return gradsum.DiLoCo(
            model, optimizer, outer, 3, fragments=2, overlap=1, compression=self.compression
        )


class Slack(Optimizer):
    """`slack=2`"""

    reference = partial(LocalSteps, sync_every=1)
    deterministic = False

    def set_up(self):
        super().set_up(slack=2)


WAYS = {
    "optimizer": Optimizer,
    "cross_barrier": CrossBarrier,
    "gradsum_ddp": GradsumDdp,
    "attach": Attach,
    "backend": Backend,
    "local_sgd": LocalSgd,
    "diloco": DiLoCo,
    "slack": Slack,
}
