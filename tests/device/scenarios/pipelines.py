"""Pipeline, and the exchange that carries its activations."""

import sys

import torch
from torch import nn
from torch.nn import functional as F
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import gradsum
from gradsum.proto import condensing
from gradsum.worker.exchange import Group, open_exchange
from gradsum.worker.exchange.places import Placement
from gradsum.worker.session.global_session import default
from tests.device.run import device_scenario
from tests.worker.exchange.checks import check_collectives, check_large_calls, check_sends
from tests.worker.pipelines import LanguageModel

WAVES = {"in_flight": 4, "max_grad_norm": 0.05}


def make_sgd(parameters, **options):
    return torch.optim.SGD(parameters, 0.1, 0.9, **options)


def make_fused(parameters):
    return make_sgd(parameters, fused=True)


def make_two(parameters):
    matrices, rest = ([p for p in parameters if (p.ndim == 2) == kind] for kind in (True, False))
    return [make_sgd(matrices), torch.optim.Adam(rest, 1e-3, eps=1e-2)]


def count_labels(labels, **_):
    return (labels[:, 1:] != -100).sum()


def draw_text(run, step, replica=0, device="cpu"):
    ids = run.draw(step, 8, 6, high=16, rank=replica, device=device)
    labels = ids.masked_fill(ids < 4, -100)
    return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": labels}


def train(run, pipe, draw, steps=range(4), budget="pipeline", units=1):
    """Return the losses of some steps on ``draw(step, replica)``."""
    losses = []
    for step in steps:
        batch = draw(step, pipe.replica)
        with run.budget(budget, units, step=step), run.autocast():
            losses.append(pipe.step(batch))
    return losses


def read_weights(model):
    return list(gradsum.full_state_dict(model).values())


@device_scenario(
    measured_cut={"cut": None},
    clipped={"max_grad_norm": 0.05, "on_device": True},
    clipped_scaler={"scales": True, "max_grad_norm": 0.05, "on_device": True},
    fused_scaler={"scales": True, "make": make_fused, "on_device": True},
    replicas={"stages": 1, "cut": [], "scales": True, "max_grad_norm": 0.05, "on_device": True},
    ready_made={"is_ready_made": True, "count_fn": count_labels, "on_device": True},
    two_optimizers={"make": make_two, "scales": True, "max_grad_norm": 0.05},
    waves={**WAVES, "on_device": True},
    waves_scaler={**WAVES, "scales": True, "on_device": True},
    waves_slack={**WAVES, "stages": 1, "cut": [], "slack": 1},
)
def pipeline(run, make=make_sgd, scales=False, on_device=False, is_ready_made=False, **options):
    def draw(step, replica=0):
        device = run.device if on_device else "cpu"
        if is_ready_made:
            return gradsum.Microbatches(draw_text(run, step, i, device) for i in range(4))
        return draw_text(run, step, replica, device)

    model, options = LanguageModel(), {"cut": [2], **options}
    scaler = torch.amp.GradScaler(run.device.type, growth_interval=2, enabled=scales)
    with run.autocast():
        pipe = gradsum.Pipeline(
            model, make, example=draw(0), device=run.device, scaler=scaler, **options
        )
    budget = ("scaled_waves", 4 + 2) if scales and "in_flight" in options else ("pipeline", 1)
    found = train(run, pipe, draw, range(4), *budget)
    if scales:  # an overflow on one stage skips the step on all
        hook = model.layers[3][0].bias.register_hook(lambda grad: grad * torch.inf)
        found += train(run, pipe, draw, [4], *budget)
        hook.remove()
        found += train(run, pipe, draw, [5, 6], *budget)
        found.append(torch.tensor(scaler.get_scale()))
    if "max_grad_norm" in options:
        found.append(pipe.grad_norm)
    with run.autocast():
        loss, output = pipe.evaluate(draw(9, pipe.replica))
    if output is not None and options["cut"] is not None:  # a measured cut may order the ranks
        found.append((output[0] if is_ready_made else output)["logits"])
    return [*found, loss, *read_weights(model)]


class Tables(nn.Module):
    """Autograd gives the same values to the sparse gradients of both tables."""

    def __init__(self, sparse):
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(16, 4, sparse=sparse) for _ in range(2))

    def forward(self, ids):
        return self.tables[0](ids) + self.tables[1](ids)


@device_scenario(clipped={"max_grad_norm": 0.05}, scaled={"scales": True})
def waves_with_sparse_tables(run, scales=False, **options):
    batch = run.draw(0, 8, high=16, rank=0, device="cpu"), run.draw(1, 8, 4, rank=0, device="cpu")
    results = []
    for sparse in (False, True):
        torch.manual_seed(0)
        model = nn.Sequential(Tables(sparse), nn.Linear(4, 4))
        pipe = gradsum.Pipeline(
            model,
            lambda parameters: torch.optim.SGD(parameters, 1.0),
            example=batch,
            loss_fn=F.mse_loss,
            cut=[1],
            in_flight=2,
            device=run.device,
            scaler=torch.amp.GradScaler(run.device.type, enabled=scales),
            **options,
        )
        pipe.step(*batch)
        results.append(read_weights(model))
    torch.testing.assert_close(*results)
    return results[1]


@device_scenario(ranks=1)
def pipeline_alone(run):
    def draw(step, _=0):
        return draw_text(run, step, 0, run.device)

    options = {"max_grad_norm": 0.05, "scaler": torch.amp.GradScaler(run.device.type)}
    model = LanguageModel()
    pipe = gradsum.Pipeline(model, make_sgd, example=draw(0), device=run.device, **options)
    return [*train(run, pipe, draw), pipe.grad_norm, *model.parameters()]


@device_scenario(tolerance=2e-2)
def pipeline_rebalance(run):
    def draw(step, replica=0):
        return draw_text(run, step, replica)

    model = LanguageModel(64)
    options = {"cut": [2], "compression": "int8+ef", "adapt": ["cut"], "device": run.device}
    pipe = gradsum.Pipeline(model, make_sgd, example=draw(0), **options)
    gradsum.AutoFreeze(pipe, schedule={3: 2})
    found = train(run, pipe, draw, range(4), budget=None)
    assert pipe.frozen == 2
    pipe.rebalance(2, cut=[3])
    found += train(run, pipe, draw, [4], budget=None) + train(run, pipe, draw, [5, 6])
    pipe.rebalance(2, stages=1)
    found += train(run, pipe, draw, [7, 8], budget=None) + train(run, pipe, draw, [9])
    return found + read_weights(model)


@device_scenario(synchronous={}, waves={"in_flight": 2})
def pipeline_resume(run, **options):
    """The pipeline chooses its device, and a resumed run repeats its dropout masks."""
    model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.5)) for _ in range(2)))
    batch = [run.draw(step, 8, 8, rank=0, device="cpu") for step in range(2)]
    device = {"cpu": "cpu", "cuda": None}.get(run.device.type, "auto")
    pipe = gradsum.Pipeline(
        model, make_sgd, example=batch, loss_fn=F.mse_loss, cut=[1], device=device, **options
    )
    assert pipe.device == run.device
    pipe.step(*batch)
    gradsum.save_checkpoint(run.folder, model, pipe.optimizer)
    first = [pipe.step(*batch), *map(torch.clone, read_weights(model))]
    gradsum.load_checkpoint(run.folder, model, pipe.optimizer)
    second = [pipe.step(*batch), *read_weights(model)]
    return [a - b for a, b in zip(first, second, strict=True)]


@device_scenario()
def pipeline_default_device(run):
    model, example = LanguageModel(), draw_text(run, 0)
    pipe = gradsum.Pipeline(model, make_sgd, example=example, cut=[2])
    assert pipe.device.type == ("cuda" if run.habit.device_type == "cuda" else "cpu")
    return [pipe.step(example)]


@device_scenario()
def pipeline_average(run):
    model, example = LanguageModel(), draw_text(run, 0)
    pipe = gradsum.Pipeline(model, make_sgd, example=example, cut=[2], device=run.device)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.6))
    for step in range(3):
        pipe.step(draw_text(run, step))
        average.update_parameters(model)
    return read_weights(average.module)


@device_scenario(tolerance=1e-4)
def pipeline_gpt2(run):
    from transformers import GPT2Config, GPT2LMHeadModel

    def draw(step, _=0):
        ids = run.draw(step, 8, 6, high=16, rank=0, device="cpu")
        return {"input_ids": ids, "labels": ids}

    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 16, "n_layer": 2, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)).eval()
    with run.autocast():
        pipe = gradsum.Pipeline(model, make_sgd, example=draw(0), cut=[1], device=run.device)
    # transformers itself waits in each of the 4 forward passes, to look for packed rows.
    return [*train(run, pipe, draw, range(3), units=(4 + 2) / 2), read_weights(model)[0]]


@device_scenario(plain={}, keys={"is_direct": True})
def exchange(run, is_direct=False):
    group = open_exchange(default.get()).group()
    group._peers.has_keys = is_direct
    for device in (run.device, "cpu" if run.rank else run.device):
        check_collectives(group, device)
        check_sends(group, device)
    rows = run.draw(0, 4, 3)
    for call, waits in (
        (lambda: rows.copy_(group.all_to_all(rows, [2, 2], [2, 2], "rows")), 1),
        (lambda: group.broadcast(rows[:2], 0, "broadcast"), run.rank == 0),
        (lambda: group.all_reduce(rows, "sum"), 1),
    ):
        with run.budget("pipeline", waits * (not run.habit.has_nccl) / 2):
            call()
    return [rows]


@device_scenario(ranks=4, consecutive={"places": b"aabb"}, scattered={"places": b"abba"})
def exchange_across_machines(run, places):
    """With encryption, NCCL runs only the parts of all-to-alls that lie within a machine."""
    by_rank = {rank: bytes([place]) for rank, place in enumerate(places)}
    placement = Placement(by_rank, condensing.find_level(True), 1 << 20, encrypts=True)
    links = (*open_exchange(default.get()).links, placement)
    launches = getattr(sys.modules.get("tests.device.simulator.nccl"), "launches", [])
    earlier = len(launches)
    check_large_calls(Group((0, 1, 2, 3), run.rank, "machines", links), run.device)
    pair = run.rank % 2, run.rank % 2 + 2
    check_sends(Group(pair, run.rank, "machines", links), run.device)
    calls = [each for each in launches[earlier:] if each.nbytes > 4]  # not those that connect
    uses_nccl = run.habit.has_nccl and run.device.type == "cuda"
    expected = [("2 ranks", "alltoall_base")] * 2 if uses_nccl else []
    assert [(each.group[:7], each.operation) for each in calls] == expected
    return [run.draw(0, 1)]
