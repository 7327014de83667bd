"""Trains with AutoFreeze on several ranks."""

import copy

import torch
import torch.distributed as dist

from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from tests.support.process_groups import KEPT
from tests.worker.freezing.helpers import (
    Encoder,
    auto_freeze,
    make_adamw,
    make_batch,
)
from tests.worker.naive import NaiveCluster


def set_up(model=None, **options):
    model = model or Encoder()
    optimizer = make_adamw(model.parameters())
    return model, optimizer, auto_freeze(model, optimizer, **options)


def run_ranks(script, model=None, cluster=None):
    model = model or Encoder()
    return (cluster or NaiveCluster(2)).run(
        lambda c: script(c, copy.deepcopy(model), c.session.rank)
    )


def make_gloo_group(store, rank):
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    group, kind = dist.ProcessGroup(store, rank, 2), dist.ProcessGroup.BackendType.GLOO
    group._register_backend(
        torch.device("cpu"), kind, dist.ProcessGroupGloo(store, rank, 2, options)
    )
    group._set_default_backend(kind)
    KEPT.append(group)
    return group


def make_pipe(client, model, **options):
    return Pipeline(
        client,
        copy.deepcopy(model),
        make_adamw,
        example=make_batch(0),
        device="cpu",
        microbatches=2,
        **options,
    )


def train_pipe(pipe, steps):
    for step in steps:
        pipe.step(*(each.chunk(pipe.replicas)[pipe.replica] for each in make_batch(step)))
