"""Training loops for a model with hosted tables, and for its reference."""

import itertools
import math

import torch
from torch.utils.checkpoint import checkpoint

from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from tests.worker.tables import (
    Model,
    draw_ids,
    make_table,
)

EXACT = {"rtol": 0, "atol": 1e-12}


def build(client, **options):
    model = Model(make_table(client, **{"lr": 0.1} | options))
    return model, wrap(client, torch.optim.SGD(model.parameters(), lr=0.01), model=model)


def train(client, model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        model(draw_ids(client.session.rank, step)).backward()
        optimizer.step()


def export(client, model):
    return dict(gather_state_dict(client, model, False))


def run_habits(model, optimizer, ranks, habit, device="cpu"):
    """Train on the batches of ``ranks``, with accumulation and a scheduler."""
    scaler = torch.amp.GradScaler(device, init_scale=8.0, enabled="scaler" in habit)
    scheduler, norms = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5), []

    def backward(step):
        for rank, part in itertools.product(ranks, range(3 if "accumulate" in habit else 1)):
            ids = draw_ids(rank, 10 * step + part).to(device)
            loss = (
                checkpoint(model, ids, use_reentrant=False) if "recompute" in habit else model(ids)
            )
            if "scaler" in habit and (step, rank, part) == (2, 1, 0):  # only the table overflows
                loss = loss + model.table(ids).sum() * math.inf
            if "grad" in habit:
                torch.autograd.grad(loss, list(model.parameters()), retain_graph=True)
            scaler.scale(loss / len(ranks)).backward()

    for step in range(6):
        if "discard" in habit:
            backward(step + 50)
            (model if step > 4 else optimizer).zero_grad(set_to_none=step > 2)
        if "closure" in habit:
            optimizer.step(lambda step=step: backward(step))
        else:
            backward(step)
            if "clip" in habit:
                scaler.unscale_(optimizer)
                order = math.inf if step == 4 else 2
                norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), 0.7, order)))
            scaler.step(optimizer)
            scaler.update()
        optimizer.zero_grad()
        scheduler.step()
    return [norm for norm in norms if math.isfinite(norm)], scaler.get_scale()
