"""Trains pipelines in waves, and simulates that in one process."""

import copy
from functools import partial

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline

ADAMW = partial(torch.optim.AdamW, lr=0.02, weight_decay=0.1)


class Recomputed(nn.Linear):
    """Reads its weights again in the backward pass."""

    def forward(self, x):
        def run(x):
            return F.linear(x * (1 + self.training), self.weight, self.bias).tanh()

        return checkpoint(run, x, use_reentrant=False, preserve_rng_state=False)


def make_model(dtype=torch.float64):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(7, 6), Recomputed(6, 6), Recomputed(6, 6), nn.Linear(6, 7))
    model[3].weight = model[0].weight
    return model.to(dtype)


def make_data(*sizes):
    """Return a list of batches for each pipeline."""
    random = torch.Generator().manual_seed(1)
    return [[tuple(torch.randint(7, (2, n), generator=random)) for n in each] for each in sizes]


def make_pipeline(client, model, optimizer=ADAMW, **options):
    defaults = {"example": make_data([8])[0][0], "loss_fn": F.cross_entropy, "device": "cpu"}
    return Pipeline(client, copy.deepcopy(model), optimizer, **defaults | options)


def train(client, model, data, autocast=False, **options):
    pipe = make_pipeline(client, model, **options)
    scheduler = torch.optim.lr_scheduler.LambdaLR(pipe.optimizer, lambda wave: 0.5**wave)
    losses = []
    with torch.autocast("cpu", enabled=autocast):
        for batch in data[pipe.replica]:
            losses.append(float(pipe.step(*batch)))
            scheduler.step()
    pipe.model.eval()
    with torch.inference_mode():
        pipe.flush()
    return gather_state_dict(client, pipe.model, False), losses


def simulate(model, data, in_flight, slack=0, max_grad_norm=None, autocast=False):
    """Return the final weights, and the loss of each minibatch by pipeline and position."""
    models = [copy.deepcopy(model) for _ in data]
    optimizers = [ADAMW(each.parameters()) for each in models]
    grads, losses, deltas = {}, {}, []

    def read(model):
        return nn.utils.parameters_to_vector(model.parameters()).detach()

    def combine(replica, averaged):
        value = read(model)
        for wave, each in enumerate(deltas):
            sizes = [len(batches[wave][0]) for batches in data]
            mean = sum(delta * size for delta, size in zip(each, sizes, strict=True)) / sum(sizes)
            value += mean if wave < averaged else each[replica]
        return value

    for tick in range((len(data[0]) + 1) * in_flight - 1):
        wave, due = tick // in_flight, tick - in_flight + 1
        for replica, (local, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            x, y = data[replica][wave] if wave < len(data[0]) else ((), ())
            rows = max(1, len(x) // in_flight)
            part = slice(tick % in_flight * rows, (tick % in_flight + 1) * rows)
            if len(x[part]):
                with torch.autocast("cpu", enabled=autocast):
                    loss = F.cross_entropy(local(x[part]), y[part])
                losses[replica, tick] = loss.item()
                grads[replica, tick] = torch.autograd.grad(loss, list(local.parameters()))
            if (replica, due) in grads:
                for parameter, grad in zip(local.parameters(), grads[replica, due], strict=True):
                    parameter.grad = grad
                if max_grad_norm:
                    nn.utils.clip_grad_norm_(local.parameters(), max_grad_norm)
                optimizer.param_groups[0]["lr"] = 0.02 * 0.5 ** (due // in_flight)
                optimizer.step()
        if len(data) > 1 and due >= 0 and (due + 1) % in_flight == 0:
            deltas.append([read(m) - combine(r, len(deltas) - slack) for r, m in enumerate(models)])
            averaged = len(deltas) - slack * (len(deltas) < len(data[0]))
            for replica, local in enumerate(models):
                nn.utils.vector_to_parameters(combine(replica, averaged), local.parameters())
    return models[0].state_dict(), losses


def assert_close(found, expected, tolerance=0.0):
    torch.testing.assert_close(found, expected, rtol=0, atol=tolerance)


class Counter(nn.Module):
    """With one-hot targets, element r of the weight counts the updates of pipeline r."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2))

    def forward(self, x):
        return x + self.weight
