"""The seven systems on GPUs. Each case returns its weights' error against one process on the CPU.

The error is relative to the weights' change in training. No case uses transformers.
"""

from unittest import mock

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.moe
import gradsum.torch
from gradsum.worker.exchange import open_exchange
from gradsum.worker.session.global_session import default
from tests.cuda.cases.common import DEVICE, RANK, SIZE
from tests.worker.exchange.checks import check_large_calls, check_sends

WIDTH = 32
ROWS = 50
STEPS = 3


def _start():
    if not gradsum.is_initialized():
        gradsum.init()
    torch.cuda.set_device(DEVICE)


def _make_blocks():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(4)))


def _make_optimizer(parameters):
    return torch.optim.SGD(parameters, lr=0.5)


def _draw(step, shard):
    """Return the inputs and targets of a rank or a pipeline."""
    inputs = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + shard))
    return inputs, inputs.flip(1)


def _compute_loss(model, step, shard, device):
    inputs, targets = _draw(step, shard)
    return F.mse_loss(model(inputs.to(device)), targets.to(device))


def _train(model, optimizer, compute_loss=_compute_loss):
    for step in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, step, RANK, DEVICE).backward()
        optimizer.step()


def _step_alone(model, step, shards, compute_loss=_compute_loss):
    model.zero_grad()
    for shard in range(shards):
        (compute_loss(model, step, shard, "cpu") / shards).backward()
    _make_optimizer(model.parameters()).step()


def _train_alone(model, compute_loss=_compute_loss):
    for step in range(STEPS):
        _step_alone(model, step, SIZE, compute_loss)
    return model.state_dict()


def _measure_error(found, expected, initial):
    def flatten(weights):
        return torch.cat([weights[name].detach().cpu().flatten() for name in initial])

    change = flatten(expected) - flatten(initial)
    return float((flatten(found) - flatten(expected)).norm() / change.norm())


def _compare_blocks(model):
    expected = _train_alone(_make_blocks())
    return _measure_error(model.state_dict(), expected, _make_blocks().state_dict())


def byteps():
    _start()
    model = _make_blocks().cuda()
    _train(model, gradsum.DistributedOptimizer(_make_optimizer(model.parameters()), model=model))
    return _compare_blocks(model)


def bytescheduler():
    _start()
    model = _make_blocks().cuda()
    optimizer = _make_optimizer(model.parameters())
    _train(model, gradsum.DistributedOptimizer(optimizer, model=model, cross_barrier=True))
    gradsum.flush()
    return _compare_blocks(model)


def herring():
    _start()
    dist.init_process_group("nccl")
    model = _make_blocks().cuda()
    parallel = gradsum.torch.attach(DistributedDataParallel(model))
    _train(parallel, _make_optimizer(model.parameters()))
    error = _compare_blocks(model)
    dist.destroy_process_group()
    return error


class _Bags(nn.Module):
    """A table whose sample weights are trained too. They stay on the CPU, with the ids."""

    def __init__(self, table, device):
        super().__init__()
        self.table = table
        self.blocks = _make_blocks().to(device)
        self.scale = nn.Parameter(torch.ones(16, device=device))

    def forward(self, ids):
        weights = self.scale.cpu() * torch.linspace(0.5, 2, 16)
        return self.blocks(self.table(ids, torch.arange(0, 16, 2), weights))


def _compute_bag_loss(model, step, shard, device):
    ids = torch.randint(ROWS, (16,), generator=torch.Generator().manual_seed(100 * step + shard))
    return F.mse_loss(model(ids), _draw(step, shard)[1].to(device))


def parallax():
    _start()
    table = gradsum.HostedEmbeddingBag("items", ROWS, WIDTH, mode="sum").cuda()
    rows = table.fetch_weight()

    def make_plain():
        return _Bags(nn.EmbeddingBag.from_pretrained(rows.clone(), False, mode="sum"), "cpu")

    model = _Bags(table, DEVICE)
    optimizer = gradsum.DistributedOptimizer(_make_optimizer(model.parameters()), model=model)
    _train(model, optimizer, _compute_bag_loss)
    found = dict(model.named_parameters()) | {"table.weight": table.fetch_weight()}
    expected = _train_alone(make_plain(), _compute_bag_loss)
    initial = make_plain().state_dict()
    return max(_measure_error(found, expected, {name: initial[name]}) for name in initial)


def _train_waves(device):
    model = _make_blocks()
    pipe = gradsum.Pipeline(
        model,
        _make_optimizer,
        example=_draw(0, 0),
        loss_fn=F.mse_loss,
        stages=2,
        cut=[2],
        in_flight=2,
        slack=1,
        device=device,
    )
    assert pipe.device == torch.device(device or DEVICE)
    for step in range(STEPS):
        pipe.step(*_draw(step, pipe.replica))
    pipe.flush()
    return gradsum.full_state_dict(model)


def hetpipe():
    """Waves have stale gradients by design, so they are compared with waves on CPUs."""
    _start()
    return _measure_error(_train_waves(None), _train_waves("cpu"), _make_blocks().state_dict())


def hetpipe_auto():
    """No GPU has room for the model, so that the plan joins them."""
    _start()
    model, alone = _make_blocks(), _make_blocks()

    def draw(step):
        return tuple(map(torch.cat, zip(*(_draw(step, n) for n in range(SIZE)), strict=True)))

    memory = 2 * sum(weight.nbytes for weight in model.parameters()) - 1
    pipe = gradsum.Pipeline(
        model, _make_optimizer, example=draw(0), loss_fn=F.mse_loss, stages="auto", memory=memory
    )
    assert pipe.stages > 1
    start = sum(pipe.plan.shares[: pipe.replica])
    rows = slice(*(round(8 * SIZE * x) for x in (start, start + pipe.plan.shares[pipe.replica])))
    for step in range(STEPS):
        pipe.step(*(tensor[rows] for tensor in draw(step)))
    found = gradsum.full_state_dict(model)
    return _measure_error(found, _train_alone(alone), _make_blocks().state_dict())


def _make_experts():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), gradsum.moe.MoE(WIDTH, 2 * SIZE))


def fastmoe_by_machine():
    return _train_experts(by_machine=True)


def fastmoe():
    return _train_experts()


def _train_experts(by_machine=False):
    _start()
    model = _make_experts()
    with mock.patch("gradsum.worker.model_parallel.moe.shard.machine", lambda: str(RANK // 2)):
        gradsum.moe.shard(model, by_machine=by_machine)
    assert (model[1].experts.sharding.machines is not None) == by_machine
    model.cuda()
    _train(model, gradsum.DistributedOptimizer(_make_optimizer(model.parameters()), model=model))
    expected = _train_alone(_make_experts())
    return _measure_error(gradsum.full_state_dict(model), expected, _make_experts().state_dict())


def large_calls():
    """The calls of split models, in several pieces. These checks raise unless they are exact."""
    _start()
    exchange = open_exchange(default.get())
    check_large_calls(exchange.group(), DEVICE, rows=400)
    check_large_calls(exchange.group([0, 2, 1, 3]), DEVICE)
    check_sends(exchange.group([RANK % 2, RANK % 2 + 2]), DEVICE)
    return 0.0


def pipetransformer():
    """After the first step, three blocks freeze, and each rank becomes a pipeline of its own."""
    _start()
    model = _make_blocks()
    alone = _make_blocks()
    pipe = gradsum.Pipeline(
        model, _make_optimizer, example=_draw(0, 0), loss_fn=F.mse_loss, stages=2, memory="1GiB"
    )
    freezer = gradsum.AutoFreeze(pipe, every=1, schedule=[3])
    layouts = []
    for step in range(STEPS):
        layouts.append((freezer.frozen, pipe.replicas))
        alone[: freezer.frozen].requires_grad_(False)
        _step_alone(alone, step, pipe.replicas)
        pipe.step(*_draw(step, pipe.replica))
    assert layouts == [(0, SIZE // 2), (3, SIZE), (3, SIZE)], layouts
    found = gradsum.full_state_dict(model)
    return _measure_error(found, alone.state_dict(), _make_blocks().state_dict())
