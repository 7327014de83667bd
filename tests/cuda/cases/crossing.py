"""``cross_barrier`` with ``--local group --nonblocking``, in scripts without a process group.

Each case trains twice, first without ``cross_barrier``. It returns whether the weights have the
same bits, which steps have left updates pending, and the reasons for waiting that were logged.
"""

import contextlib
import gc
import io
import logging
import os
import signal
import sys
import traceback
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import gradsum
from gradsum.errors import PeerLost, UsageError
from gradsum.worker.data_parallel.hierarchical.two_level_sums import TwoLevelSums
from gradsum.worker.data_parallel.optimizer import machine_buckets
from gradsum.worker.tensors import large_copies
from tests.cuda.cases.common import DEVICE, RANK, SIZE, compute_loss
from tests.support.polling import until

STEPS = 3
WIDTH = 64
LIMIT = 120

machine_buckets.BUCKET_BYTES = 4096  # a bucket for each layer, and all of one size


class Model(torch.nn.Module):
    """The layers run in the order 2, 0, 3, 1. With ``uneven``, even ranks skip layer 2."""

    def __init__(self, uneven=False):
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.uneven = uneven

    def forward(self, x, rank=RANK):
        for number in (2, 0, 3, 1):
            if number != 2 or rank % 2 or not self.uneven:
                x = self.layers[number](x).tanh()
        return x


def _draw(step, rank=RANK):
    return torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(SIZE * step + rank))


def _flatten(model):
    return torch.cat([each.detach().flatten().float().cpu() for each in model.parameters()])


class Script:
    """A plain training script. The cases override its parts."""

    uneven = False
    dtype = torch.float32
    options = {}

    def __init__(self, crosses):
        self.crosses = crosses
        torch.manual_seed(0)
        self.model = Model(self.uneven).to(DEVICE, self.dtype)
        self.optimizer = self.wrap(self.model)

    def wrap(self, model):
        sgd = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
        return gradsum.DistributedOptimizer(
            sgd, model=model, cross_barrier=self.crosses, **self.options
        )

    def backward(self, step):
        compute_loss(self.model(_draw(step).to(DEVICE, self.dtype))).backward()

    def after_step(self, step):
        pass

    def take_step(self, step):
        """Return whether the step has left an update pending."""
        self.optimizer.zero_grad()
        self.backward(step)
        bias = self.model.layers[1].bias
        version = bias._version
        self.optimizer.step()
        is_pending = bias._version == version
        self.after_step(step)
        return is_pending

    def finish(self):
        self.optimizer.flush()
        return _flatten(self.model)


@contextlib.contextmanager
def _record_reasons():
    reasons = []
    handler = logging.Handler()
    handler.emit = lambda record: reasons.extend(record.getMessage().split("because of ")[1:])
    logging.getLogger("gradsum.worker").addHandler(handler)
    yield reasons
    logging.getLogger("gradsum.worker").removeHandler(handler)


def _train(kind, crosses):
    gc.collect()  # frees the last optimizer, whose communicator the next one takes over
    torch.cuda.set_device(DEVICE)
    gradsum.init()
    script = kind(crosses)
    pending = [script.take_step(step) for step in range(STEPS)]
    return pending, script.finish()


def _compare(kind):
    _, expected = _train(kind, crosses=False)
    with _record_reasons() as reasons:
        pending, weights = _train(kind, crosses=True)
    result = {"equal": torch.equal(weights, expected), "pending": pending, "reasons": reasons}
    return result | {"error": _measure_error(weights, kind.uneven)}


def _measure_error(weights, uneven):
    """Return the distance from a single process that runs the plain script for all ranks."""
    torch.manual_seed(0)
    model = Model(uneven)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in range(SIZE):
            (compute_loss(model(_draw(step, rank), rank)) / SIZE).backward()
        optimizer.step()
    return float((weights - _flatten(model)).abs().max())


@contextlib.contextmanager
def _record_gathers():
    """Yield the name and the priority of each sum whose all-gather is launched."""
    gathers = []

    def gather(sums, pending, original=TwoLevelSums._gather):
        gathers.append([pending.name.rpartition(" ")[2], pending.priority])
        return original(sums, pending)

    with mock.patch.object(TwoLevelSums, "_gather", gather):
        yield gathers


class Delayed(Script):
    """In step 1, the second machine computes only after all of the first have left ``step()``."""

    def backward(self, step):
        if self.crosses and step == 1 and RANK >= SIZE // 2:
            marks = [self.mark(rank) for rank in range(SIZE // 2)]
            until(lambda: all(map(Path.exists, marks)), LIMIT, "step() returns without the sums")
        super().backward(step)

    def after_step(self, step):
        if self.crosses and step == 1:
            self.mark(RANK).touch()
            self.while_pending()

    def while_pending(self):
        pass

    def mark(self, rank):
        return Path(f"{type(self).__name__}-{rank}")


def same_modules():
    with _record_gathers() as gathers:
        result = _compare(Delayed)
    return result | {"waiting": gathers[:4], "crossing": gathers[-4:]}


def different_modules():
    class Uneven(Delayed):
        uneven = True

    return _compare(Uneven)


def one_rank_waits():
    class Hooked(Script):
        def __init__(self, crosses):
            super().__init__(crosses and RANK != 1)
            if RANK == 2:
                self.optimizer.register_step_post_hook(lambda *_: None)

    return _compare(Hooked)


def a_rank_saves_alone():
    class Saving(Delayed):
        def after_step(self, step):
            super().after_step(step)
            if RANK == 0:
                state = self.model.state_dict()
                torch.save(state, io.BytesIO())
            gradsum.barrier()

    return _compare(Saving)


def refused_join():
    class Joining(Delayed):
        def while_pending(self):
            with pytest.raises(UsageError, match=r"join\(\).*GRADSUM_LOCAL=group"):
                gradsum.join()

    return _compare(Joining)


def discarded_pass():
    class Discarding(Script):
        def backward(self, step):
            super().backward(step + STEPS)
            self.optimizer.zero_grad()
            super().backward(step)

    return _compare(Discarding)


def bfloat16():
    class Narrow(Delayed):
        dtype = torch.bfloat16

    return _compare(Narrow)


def _compare_portions(dtype):
    """Copy the shards in portions, but only in the run that crosses."""

    class Portioned(Delayed):
        def take_step(self, step):
            if self.crosses:
                large_copies.PORTION_BYTES = 1024
            return super().take_step(step)

        def mark(self, rank):
            return Path(f"{dtype}-{rank}")

    Portioned.dtype = dtype
    with mock.patch.object(large_copies, "PORTION_BYTES", large_copies.PORTION_BYTES):
        return _compare(Portioned)


def portions():
    return _compare_portions(torch.float32)


def bfloat16_portions():
    return _compare_portions(torch.bfloat16)


def compression():
    class Compressed(Delayed):
        options = {"compression": "int8"}

    return _compare(Compressed)


def error_feedback():
    class Compressed(Script):
        options = {"compression": "int8+ef"}

    return _compare(Compressed)


def clipping():
    class Clipping(Script):
        def backward(self, step):
            super().backward(step)
            if step == 1:
                gradsum.clip_grad_norm_(self.model.parameters(), 0.01)

    return _compare(Clipping)


def later_optimizer():
    """A second model is wrapped while the first one's all-gathers are pending."""

    class Second(Delayed):
        other = None

        def after_step(self, step):
            super().after_step(step)
            if step >= 1:
                self.other = self.other or Script(self.crosses)
                self.other.take_step(step)

        def finish(self):
            return super().finish() + 1e-6 * self.other.finish()

    return _compare(Second)


def earlier_optimizer():
    """An idle optimizer does not matter, until it steps beside pending all-gathers."""

    class Waking(Delayed):
        def __init__(self, crosses):
            self.other = Script(crosses=False)
            super().__init__(crosses)

        def after_step(self, step):
            super().after_step(step)
            if step == 1:
                self.other.take_step(step)

    with _record_gathers() as gathers:
        return _compare(Waking) | {"gathers": [name for name, _ in gathers[-12:]]}


def later_process_group():
    """This is the last case that can cross."""

    class Grouped(Delayed):
        def while_pending(self):
            dist.init_process_group("nccl", device_id=DEVICE)
            launched.append(len(gathers))
            ones = torch.ones(1, device=DEVICE)
            dist.all_reduce(ones)
            assert ones.item() == SIZE

    launched = []
    with _record_gathers() as gathers:
        return _compare(Grouped) | {"launched": launched}


def process_group():
    class Logging(Script):
        def after_step(self, step):
            dist.barrier()

    result = _compare(Logging)
    dist.destroy_process_group()
    return result


def without_the_setting():
    return _compare(Script)


def lost_server():
    """The test kills a server while it holds the pushes of the first machine."""

    class Losing(Delayed):
        def after_step(self, step):
            if self.crosses and step == 1 and RANK == 0:
                Path("pending").touch()
                until(Path("killed").exists, LIMIT, "the test kills a server")
            super().after_step(step)

    return _compare(Losing)


def _lose_last_gather(crosses):
    """Train, but rank 1 dies in place of its first all-gather of the last step."""
    is_last = False

    def gather(sums, pending, original=TwoLevelSums._gather):
        if is_last and RANK == 1:
            until(Path("launched").exists, LIMIT, "rank 0 launches its all-gathers")
            os._exit(0)  # the launcher would stop the others after a signal
        result = original(sums, pending)
        if is_last and RANK == 0 and pending.priority == 3:
            Path("launched").touch()
        return result

    TwoLevelSums._gather = gather
    torch.cuda.set_device(DEVICE)
    gradsum.init()
    script = Script(crosses)
    script.take_step(0)
    script.finish()
    gradsum.barrier()
    is_last = True
    script.take_step(1)
    return script


def flush_without_a_neighbor():
    script = _lose_last_gather(crosses=True)
    if RANK == 0:
        with pytest.raises(PeerLost, match="rank 1"):
            script.optimizer.flush()
        return "raised"


def shutdown_without_a_neighbor():
    script = _lose_last_gather(crosses=os.environ["CROSSES"] == "1")
    if RANK == 1:  # it dies on another thread, and must not pass the barrier before that
        script.optimizer.flush()
    with pytest.raises(PeerLost):
        gradsum.barrier()
    gradsum.shutdown()
    del script  # freeing it earlier would wait for the GPU


def lost_neighbor():
    """Rank 1 dies after its ``step()``, before it has launched an all-gather."""

    class Dying(Delayed):
        def while_pending(self):
            if RANK == 1:
                os.kill(os.getpid(), signal.SIGKILL)

    try:
        _train(Dying, crosses=True)
    except Exception:
        sys.exit(traceback.format_exc())  # as in a script; rank.py would record it and go on
