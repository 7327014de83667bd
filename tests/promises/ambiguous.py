"""Programs of 0.3.0 that cannot be told from programs of 0.4.0, which expect other results.

Each exists once for every value of ``GRADSUM_BEHAVIOR``, and returns its result and its warnings.
"""

from __future__ import annotations

import argparse
import logging
import os
from logging.handlers import BufferingHandler

import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR
from torch.utils.data import DataLoader

import gradsum
import gradsum.horovod as hvd
from tests.promises.nodes import in_nodes

BEHAVIORS = (None, "0.2", "0.3", "0.4")


def program(size_of_nodes=0):
    """Define ``NAME BEHAVIOR`` for each behavior."""

    def define(function):
        for behavior in BEHAVIORS:

            def run():
                logger, handler = logging.getLogger("gradsum.worker"), BufferingHandler(1000)
                handler.setLevel(logging.WARNING)
                logger.addHandler(handler)
                result = function()
                logger.removeHandler(handler)
                return result, [record.getMessage() for record in handler.buffer]

            run.__name__ = f"{function.__name__}-{behavior}"
            variant = in_nodes(size_of_nodes)(run) if size_of_nodes else run
            chosen = {"GRADSUM_BEHAVIOR": behavior} if behavior else {}
            variant.variables = getattr(variant, "variables", {}) | chosen
            globals()[run.__name__] = variant

    return define


@program()
def resume_with_more_steps():
    directory = "checkpoint" + os.environ.get("GRADSUM_BEHAVIOR", "")
    model = torch.nn.Linear(1, 1)
    for steps in 4, 8:
        args = argparse.Namespace(steps=steps)
        state = gradsum.State(args=vars(args))
        if steps == 8:
            gradsum.load_checkpoint(directory, model, state=state)
        for _ in state.steps(args.steps):
            pass
        gradsum.save_checkpoint(directory, model, state=state)
    return state.step


@program()
def refuse_other_config():
    saved, config = gradsum.State(config={"dataset": "a"}).state_dict(), {"dataset": "b"}
    state = gradsum.State(config=config)
    state.load_state_dict(saved)
    return state.config != config


@program()
def arguments_with_own_shard():
    args = argparse.Namespace(shard=gradsum.rank())
    return [args.shard for _ in gradsum.State(args=vars(args)).steps(2)]


@program()
def centroids_from_own_data():
    data = torch.arange(4.0) + 10 * gradsum.rank()
    state = gradsum.State(centroids=data[:2])
    for _ in state.steps(2):
        state.centroids = (state.centroids + gradsum.push_pull(data.mean(), name="mean")) / 2
    return state.centroids.tolist()


@program()
def horovod_elastic():
    config = {"rank": hvd.rank()}
    state = hvd.elastic.TorchState(torch.nn.Linear(1, 1), batch=0, config=config)

    @hvd.elastic.run
    def train(state):
        state.batch += 1 + hvd.rank()
        state.commit()

    train(state)
    train(state)
    return [config["rank"], state.config["rank"], state.batch]


def make_loader():
    return DataLoader(range(32), 4, sampler=gradsum.ElasticSampler(range(32)))


def follow_schedule(make_scheduler):
    loader, optimizer = make_loader(), torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1)
    scheduler = make_scheduler(optimizer, 3 * len(loader) // gradsum.size())
    state = gradsum.State(scheduler=scheduler, sampler=loader.sampler)
    for _ in state.epochs(3):
        for _ in state.batches(loader):
            optimizer.step()
            try:
                scheduler.step()
            except ValueError:
                return "too many steps"
    return [state.step, round(optimizer.param_groups[0]["lr"], 6)]


@program(size_of_nodes=2)
def cosine_schedule():
    return follow_schedule(CosineAnnealingLR)


@program(size_of_nodes=1)
def one_cycle_schedule():
    return follow_schedule(lambda optimizer, steps: OneCycleLR(optimizer, 0.1, steps))


@program(size_of_nodes=1)
def mean_before_the_loop():
    loader = make_loader()
    batches = len(loader)
    return sum(batch.float().mean().item() / batches for batch in loader)
