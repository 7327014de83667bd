"""Scripts with DistributedOptimizer and no flag, whose machines sum on their GPUs where they can.

Each case returns its ``error`` against a single process. For each step it also returns the
``copies`` of the gradients that this rank's machine has sent to its host, and the reduce-scatters
that were launched ``early``, before the backward pass had ended.
"""

import gc
import os
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.horovod as hvd
from gradsum.worker.data_parallel.hierarchical import meetings
from gradsum.worker.data_parallel.hierarchical.collectives import Collectives
from gradsum.worker.data_parallel.optimizer import machine_buckets
from tests.cuda.cases.common import DEVICE, RANK, SIZE, compute_loss, fake
from tests.support import PROCESS_LIMIT

WIDTH = 64
STEPS = 4

machine_buckets.BUCKET_BYTES = 4096  # a bucket for each layer


class Model(torch.nn.Module):
    """The layers run in another order than that of their parameters."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.ModuleList(torch.nn.Linear(WIDTH, WIDTH) for _ in range(4))

    def forward(self, x, skipped=()):
        for number in (2, 0, 3, 1):
            if number not in skipped:
                x = self.layers[number](x).tanh()
        return x


class Script:
    """A plain training script. The cases override its parts."""

    dtype = torch.float32
    steps = STEPS
    options = {}
    patience = PROCESS_LIMIT  # of the meetings, unless a case needs it to run out

    def create(self, device):
        model = Model().to(device, self.dtype)
        return model, torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)

    def list_skipped(self, step, rank):
        return ()

    def has_batch(self, step, rank):
        return True

    def compute_loss(self, model, step, rank):
        batch = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(SIZE * step + rank))
        weight = model.layers[0].weight
        return compute_loss(model(batch.to(weight), self.list_skipped(step, rank)))

    def backward(self, step):
        if self.has_batch(step, RANK):
            self.compute_loss(self.model, step, RANK).backward()

    def before_step(self, step):
        pass

    def after_step(self, step):
        pass

    def take_step(self, step):
        torch.cuda.synchronize()
        before = fake.fake_bus_bytes(True)
        self.optimizer.zero_grad()
        with _count_scatters() as scatters:
            self.backward(step)
        self.before_step(step)
        self.optimizer.step()
        torch.cuda.synchronize()
        copied = (fake.fake_bus_bytes(True) - before) * torch.cuda.device_count()
        self.copies.append(round(copied / sum(p.nbytes for p in self.model.parameters()), 1))
        self.early.append(scatters.call_count)
        if step == 0:
            gradsum.barrier()  # all ranks have reported their hooks, so that the next pass pushes
        self.after_step(step)

    def train(self):
        for step in range(self.steps):
            self.take_step(step)

    def train_alone(self):
        model, optimizer = self.create("cpu")
        for step in range(self.steps):
            optimizer.zero_grad()
            for rank in range(SIZE):
                if self.has_batch(step, rank):
                    (self.compute_loss(model, step, rank) / SIZE).backward()
            optimizer.step()
        return model

    def run(self):
        gc.collect()  # frees the last case's optimizer, whose communicator this one takes over
        torch.cuda.set_device(DEVICE)
        torch.cuda.reset_peak_memory_stats()
        gradsum.init()
        self.copies = []
        self.early = []
        self.model, sgd = self.create(DEVICE)
        with mock.patch.object(meetings, "LONGEST_WAIT", self.patience):
            self.optimizer = gradsum.DistributedOptimizer(sgd, model=self.model, **self.options)
            self.train()
        self.optimizer.flush()
        gradsum.assert_in_sync(self.model)
        error = (_flatten(self.model) - _flatten(self.train_alone())).abs().max()
        return {"error": float(error), "copies": self.copies, "early": self.early}


def _count_scatters():
    return mock.patch.object(Collectives, "reduce", autospec=True, side_effect=Collectives.reduce)


def _flatten(model):
    return torch.cat([each.detach().flatten().float().cpu() for each in model.parameters()])


def _take_memory(left):
    """Return tensors that leave so many bytes free. They are never written, and cost no RAM."""
    torch.cuda.empty_cache()
    whole, rest = divmod(torch.cuda.mem_get_info()[0] - left, 1 << 30)
    return [torch.empty(n, dtype=torch.uint8, device=DEVICE) for n in [rest] + [1 << 30] * whole]


def plain():
    return Script().run()


def bfloat16():
    class Narrow(Script):
        dtype = torch.bfloat16

    return Narrow().run()


def unused_layer():
    """No rank uses the layer whose parameters come last, until the last step."""

    class Unused(Script):
        def list_skipped(self, step, rank):
            return (3,) if step < STEPS - 1 else ()

    return Unused().run()


def different_layers():
    """A kernel that waited for the neighbor's step() would block the calls before it."""

    class Different(Script):
        def list_skipped(self, step, rank):
            return (3,) if step == 2 and rank == 1 else ()

        def before_step(self, step):
            torch.cuda.synchronize()
            assert hvd.allreduce(torch.ones(1, device=DEVICE), op=hvd.Sum).item() == SIZE

    return Different().run()


def missing_batch():
    """Rank 1 has no backward pass, and waits for its neighbor in another call."""

    class Missing(Script):
        patience = 0.05

        def has_batch(self, step, rank):
            return (step, rank) != (2, 1)

        def before_step(self, step):
            torch.cuda.synchronize()
            gradsum.barrier()

    return Missing().run()


def discarded_pass():
    class Discarding(Script):
        def backward(self, step):
            super().backward(step + STEPS)
            self.optimizer.zero_grad()
            super().backward(step)

    return Discarding().run()


def early_discard():
    """Rank 1 discards a bad batch before it tells the others, which then discard theirs."""

    class Discarding(Script):
        def list_skipped(self, step, rank):
            return (3,) if (step, rank) == (STEPS + 2, 1) else ()  # its machine sends fewer shards

        def backward(self, step):
            super().backward(step + STEPS)
            if RANK == 1:
                self.optimizer.zero_grad()
            gradsum.barrier()
            self.optimizer.zero_grad()
            super().backward(step)

    return Discarding().run()


def unexpected_pass():
    class Twice(Script):
        def backward(self, step):
            passes = 2 if step == 2 else 1
            for _ in range(passes):
                (self.compute_loss(self.model, step, RANK) / passes).backward()

    return Twice().run()


def two_optimizers():
    """The ranks of a machine complete the gradients of two models in different orders."""

    class Pair(Script):
        patience = 0.05

        def train(self):
            self.other, sgd = self.create(DEVICE)
            self.second = gradsum.DistributedOptimizer(sgd, model=self.other)
            super().train()
            assert (_flatten(self.other) - _flatten(self.model)).abs().max() < 1e-6

        def backward(self, step):
            self.second.zero_grad()
            models = [self.model, self.other]
            for model in models if RANK % 2 or step < 2 else reversed(models):
                self.compute_loss(model, step, RANK).backward()

        def after_step(self, step):
            self.second.step()

    return Pair().run()


class Crossing(Script):
    options = {"cross_barrier": True}

    def train(self):
        self.pending = []
        for step in range(self.steps):
            self.optimizer.zero_grad()
            if not self.has_batch(step, RANK):
                break
            with _count_scatters() as scatters:
                self.backward(step)
            self.early.append(scatters.call_count)
            bias = self.model.layers[1].bias
            version = bias._version
            self.optimizer.step()
            self.pending.append(bias._version == version)
            if step == 0:
                gradsum.barrier()
            self.after_step(step)

    def run(self):
        return super().run() | {"pending": self.pending}


def cross_barrier():
    return Crossing().run()


def cross_barrier_with_join():
    class Joining(Crossing):
        patience = 3.0

        def has_batch(self, step, rank):
            return rank != 1 or step < 2

        def train(self):
            super().train()
            gradsum.join()

    return Joining().run()


def cross_barrier_with_a_later_group():
    class Grouped(Crossing):
        def after_step(self, step):
            if step == 1:
                dist.init_process_group("nccl", device_id=DEVICE)

    result = Grouped().run()
    dist.destroy_process_group()
    return result


def full_at_first():
    kept = _take_memory(256 << 20) if RANK == 3 else []
    result = Script().run()
    kept.clear()
    return result


def full_of_activations():
    class Large(Script):
        def backward(self, step):
            if RANK == 3:
                _take_memory(256 << 20)
            super().backward(step)

    result = Large().run()
    torch.cuda.empty_cache()
    return result


def joined():
    """There are three epochs. In the first, rank 1 has no batch. In the second, it lacks two."""

    class Joining(Script):
        steps = 10
        epochs = range(2), range(2, 7), range(7, 10)

        def has_batch(self, step, rank):
            return rank != 1 or step not in (0, 1, 5, 6)

        def train(self):
            for epoch in self.epochs:
                for step in epoch:
                    if self.has_batch(step, RANK):
                        self.take_step(step)
                gradsum.join()

    script = Joining()
    script.patience = 3.0  # rank 0 waits that long in step 5, while the other machine sends shards
    return script.run()


def process_group():
    """The script has a group, and makes its own asynchronous sum in each backward pass."""

    class Grouped(Script):
        def backward(self, step):
            total = torch.ones(8, device=DEVICE)
            works = []
            loss = self.compute_loss(self.model, step, RANK)
            loss.register_hook(lambda _: works.append(dist.all_reduce(total, async_op=True)))
            loss.backward()
            works[0].wait()
            assert total.tolist() == [SIZE] * 8

    dist.init_process_group("nccl", device_id=DEVICE)
    return Grouped().run()


def call_beside_the_step():
    """In the group of ``process_group``, odd ranks launch a call before step 2, others after it."""

    class Crossed(Script):
        def launch(self):
            self.value = torch.full((8,), float(RANK), device=DEVICE)
            self.work = dist.all_reduce(self.value, async_op=True)

        def before_step(self, step):
            if step == 2 and RANK % 2:
                self.launch()

        def take_step(self, step):
            if step != 2:
                return super().take_step(step)
            self.optimizer.zero_grad()
            self.backward(step)
            self.before_step(step)
            self.optimizer.step()
            if not RANK % 2:
                self.launch()
            self.work.wait()
            assert self.value.tolist() == [SIZE * (SIZE - 1) / 2] * 8

    return Crossed().run()


def transfers():
    """After a send in the group of ``process_group``, equal counts of calls prove nothing."""

    class Sending(Script):
        def after_step(self, step):
            if step == 1 and RANK < 2:
                (dist.recv if RANK else dist.send)(torch.ones(1, device=DEVICE), 1 - RANK)

    result = Sending().run()
    dist.destroy_process_group()
    return result


def weights():
    """Return the weights that Horovod's optimizer reaches, or under torchrun DDP with NCCL."""
    script = Script()
    plain, optimizer = script.create(DEVICE)
    model = plain
    if "GRADSUM_COORDINATOR" in os.environ:
        hvd.init()
        optimizer = hvd.DistributedOptimizer(optimizer, plain.named_parameters())
    else:
        model = DistributedDataParallel(plain)
        model.layers = plain.layers
    for step in range(STEPS):
        optimizer.zero_grad()
        script.compute_loss(model, step, RANK).backward()
        optimizer.step()
    return _flatten(plain)[::97].tolist()
