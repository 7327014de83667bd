"""Moves the state of a convolutional network between layouts, against one process.

Ranks are threads. Each ``check_`` function runs on the CPU and on the fake CUDA.
"""

import contextlib
import copy
import functools

import torch
from torch import nn
from torch.nn.functional import mse_loss

from gradsum.worker.calls import broadcast
from gradsum.worker.data_parallel.local_sgd.frontends import LocalSteps
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.elastic.state import State
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from gradsum.worker.steps.state_entry import observe_state_dicts
from tests.worker.naive_nodes import run_nodes
from tests.worker.sharded_experts import run_ranks

CONTIGUOUS = (0, 1, 2, 3)
CHANNELS_LAST = (0, 2, 3, 1)
PERMUTED = (3, 1, 0, 2)
ORDERS = (CHANNELS_LAST, CONTIGUOUS, PERMUTED)
"""The weights' dimensions on each rank, from the outermost in memory to the innermost."""


class Network(nn.Module):
    def __init__(self, device, order=CONTIGUOUS):
        super().__init__()
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Conv2d(4, 4, 3, padding=1), nn.Tanh()) for _ in range(4)
        )
        generator = torch.Generator().manual_seed(0)
        for parameter in self.double().parameters():
            values = torch.randn(parameter.shape, generator=generator).double() / 4
            if parameter.ndim == 4:
                values = torch.empty_permuted(values.shape, order).double().copy_(values)
            parameter.data = values.to(device)

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return x


def make_adam(parameters, fused):
    return torch.optim.AdamW(parameters, lr=0.01, amsgrad=True, fused=fused)


def build(device, order, fused):
    model = Network(device, order)
    return model, make_adam(model.parameters(), fused)


def make_batch(step, device):
    data = torch.randn(2, 4, 4, 5, 5, generator=torch.Generator().manual_seed(step))
    return tuple(data.double().to(device))


def train(model, optimizer, steps):
    for step in steps:
        inputs, targets = make_batch(step, next(model.parameters()).device)
        optimizer.zero_grad()
        mse_loss(model(inputs), targets).backward()
        optimizer.step()
    return model.state_dict()


def assert_layouts(optimizer):
    assert optimizer.state
    for parameter, state in optimizer.state.items():
        for name in ("exp_avg", "exp_avg_sq", "max_exp_avg_sq"):
            assert state[name].stride() == parameter.stride(), name


def assert_weights(results, expected):
    for found in results:
        torch.testing.assert_close(dict(found), dict(expected), check_device=False)


def _broadcast_state(client, model, optimizer):
    broadcast.parameters(client, model.state_dict())
    broadcast.optimizer_state(client, optimizer)


def _broadcast_object(client, model, optimizer):
    observe_state_dicts()  # as gradsum.init() does
    weights, state = broadcast.value(client, (model.state_dict(), optimizer.state_dict()))
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)


def _sync_state(client, model, optimizer):
    step = 0 if client.session.rank else 2
    State(client, {"model": model, "optimizer": optimizer, "step": step}).sync()


TRANSFERS = {
    "broadcast": (run_ranks, _broadcast_state),
    "object": (run_ranks, _broadcast_object),
    "start": (run_ranks, _sync_state),
    "handover": (run_nodes, _sync_state),
}


def check_transfer(way, device, fused):
    """Rank 0 has trained. Each of the others has its own layout, and continues the same run."""
    run, transfer = TRANSFERS[way]

    def work(client, *_):
        model, optimizer = build(device, ORDERS[client.session.rank], fused)
        if client.session.rank == 0:
            train(model, optimizer, range(2))
        transfer(client, model, optimizer)
        assert_layouts(optimizer)
        return train(model, optimizer, range(2, 4))

    assert_weights(run(3, work), train(*build(device, CONTIGUOUS, fused), range(4)))


def check_resume(way, device, fused, folder):
    """A checkpoint of one layout is loaded into another."""

    def make_parts(order):
        return dict(zip(("model", "optimizer"), build(device, order, fused), strict=True))

    def work(client):
        old = make_parts(PERMUTED)
        new = make_parts(ORDERS[client.session.rank])
        train(*old.values(), range(2))
        if way == "directory":
            save_checkpoint(client, folder, old)
            load_checkpoint(client, folder, new)
        else:
            State(client, new).load_state_dict(State(client, old).state_dict())
        assert_layouts(new["optimizer"])
        return train(*new.values(), range(2, 4))

    assert_weights(run_ranks(2, work), train(*build(device, CONTIGUOUS, fused), range(4)))


def check_absent_gradients(device, cross_barrier):
    """Only rank 0 has gradients, so the others rebuild them from the sum."""

    def work(client):
        model, optimizer = build(device, ORDERS[client.session.rank], True)
        wrap(client, optimizer, model=model, cross_barrier=cross_barrier, average=False)
        if client.session.rank == 0:
            return train(model, optimizer, range(2))
        for _ in range(2):
            optimizer.zero_grad()
            optimizer.step()
        return model.state_dict()

    assert_weights(run_ranks(3, work), train(*build(device, CONTIGUOUS, True), range(2)))


def make_pipe(client, device, order, fused, **options):
    make_optimizer = functools.partial(make_adam, fused=fused)
    options |= {"example": make_batch(0, "cpu"), "loss_fn": mse_loss, "device": device}
    return Pipeline(client, Network("cpu", order), make_optimizer, **options)


def check_new_cuts(device, fused):
    """Blocks move to the other stage and back."""

    def work(client):
        pipe = make_pipe(client, device, CHANNELS_LAST, fused, cut=[1])
        for step, cut in enumerate((3, 1, 2)):
            pipe.step(*make_batch(step, "cpu"))
            pipe.rebalance(0, stages=2, cut=[cut])
            assert_layouts(pipe.optimizer)
            for weight in (p for p in pipe.optimizer.state if p.ndim == 4):
                assert weight.is_contiguous(memory_format=torch.channels_last)
        pipe.step(*make_batch(3, "cpu"))
        return gather_state_dict(client, pipe.model, False)

    assert_weights(run_ranks(2, work), train(*build(device, CONTIGUOUS, fused), range(4)))


def check_waves(device, folder):
    """Two pipelines train in waves on the CPU, and resume on ``device`` in another layout."""

    def work(client):
        def run_steps(pipe, steps):
            for step in steps:
                pipe.step(*make_batch(2 * step + client.session.rank, "cpu"))
            pipe.flush()
            return gather_state_dict(client, pipe.model, False)

        old = make_pipe(client, "cpu", CONTIGUOUS, True, stages=1, in_flight=2)
        run_steps(old, range(2))
        save_checkpoint(client, folder, {"model": old.model, "optimizer": old.optimizer})
        expected = run_steps(old, range(2, 4))
        new = make_pipe(client, device, CHANNELS_LAST, True, stages=1, in_flight=2)
        load_checkpoint(client, folder, {"model": new.model, "optimizer": new.optimizer})
        assert_layouts(new.optimizer)
        assert_weights([run_steps(new, range(2, 4))], expected)

    run_ranks(2, work)


def _train_diloco_alone(device):
    """Return the weights after three rounds of two ranks, with two steps each."""
    common, outer = build(device, CONTIGUOUS, False)
    ranks = [build(device, CONTIGUOUS, False) for _ in range(2)]
    for first in range(0, 12, 4):
        for rank, (model, optimizer) in enumerate(ranks):
            model.load_state_dict(common.state_dict())
            train(model, optimizer, (first + rank, first + rank + 2))
        held = (model.parameters() for model, _ in ranks)
        for parameter, *local in zip(common.parameters(), *held, strict=True):
            parameter.grad = (parameter - sum(local) / 2).detach()
        outer.step()
    return common.state_dict()


def check_diloco(device, offload):
    """Both optimizers are fused. The run is resumed within its second round, in other layouts."""

    def work(client):
        rank = client.session.rank

        @contextlib.contextmanager
        def start(order):
            model, optimizer = build(device, order, True)
            outer = make_adam(model.parameters(), True)
            with LocalSteps(client, model, optimizer, 2, outer=outer, offload=offload):
                yield State(client, {"model": model, "optimizer": optimizer, "outer": outer})

        with start(ORDERS[rank]) as state:
            train(state.model, state.optimizer, range(rank, 6, 2))
            saved = copy.deepcopy(state.state_dict())
        with start(ORDERS[rank - 1]) as state:
            state.load_state_dict(saved)
            weights = train(state.model, state.optimizer, range(6 + rank, 12, 2))
            assert_layouts(state.outer)
            devices = {t.device.type for each in state.outer.state.values() for t in each.values()}
            assert devices == {"cpu" if offload else device}
        return weights

    assert_weights(run_ranks(2, work), _train_diloco_alone(device))
