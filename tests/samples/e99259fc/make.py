"""Writes the samples in this folder. They stay as commit e99259fc wrote them:

PYTHONPATH=CHECKOUT_OF_E99259FC/src:$PWD python -m tests.samples.e99259fc.make

Each ``save_NAME`` trains on two ranks, saves, trains on, and returns the final values, which go to
``expected.json``. ``resume_NAME`` starts from other weights, loads, and must return the same.
"""

import contextlib
import json
import shutil
import sys
import tempfile
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradsum
import gradsum.moe
from tests.promises.models import (
    fill,
    flatten,
    make_batch,
    make_blocks,
    make_experts,
    make_ids,
    make_mlp,
    make_sgd,
    make_values,
    train,
)
from tests.promises.results import format_results, run_programs

MODULE = "tests.samples.e99259fc.make"
FOLDER = Path(__file__).parent
NAMES = ("pipeline", "experts", "table", "hosted_model", "state", "diloco", "freezer")
BEFORE, AFTER = range(3), range(3, 6)
"""The steps before and after saving."""


def make_adam(parameters):
    return torch.optim.AdamW(parameters, lr=0.01)


def load(name):
    return torch.load(FOLDER / name, weights_only=True)


# -- save_checkpoint ------------------------------------------------------------------------------


def build_pipeline(seed, cut):
    pipe = gradsum.Pipeline(
        make_blocks(seed),
        make_adam,
        example=make_batch(0, 0),
        loss_fn=nn.functional.mse_loss,
        stages=[[0, 1]],
        cut=[cut],
        microbatches=2,
    )
    return pipe, torch.optim.lr_scheduler.StepLR(pipe.optimizer, 2, 0.5)


def train_pipeline(pipe, scheduler, steps):
    for step in steps:
        pipe.step(*make_batch(step, 0))
        scheduler.step()
    return flatten(gradsum.full_state_dict(pipe.model))


def save_pipeline():
    pipe, scheduler = build_pipeline(0, cut=2)
    train_pipeline(pipe, scheduler, BEFORE)
    path = FOLDER / "pipeline"
    gradsum.save_checkpoint(path, pipe.model, pipe.optimizer, scheduler=scheduler, step=3)
    return train_pipeline(pipe, scheduler, AFTER)


def resume_pipeline(cut=2):
    pipe, scheduler = build_pipeline(1, cut)
    path = FOLDER / "pipeline"
    values = gradsum.load_checkpoint(path, pipe.model, pipe.optimizer, scheduler=scheduler)
    return train_pipeline(pipe, scheduler, range(values["step"], AFTER.stop))


def resume_pipeline_with_another_cut():
    return resume_pipeline(cut=1)


def build_experts(seed, replicas=1):
    model = gradsum.moe.shard(make_experts(seed), replicas)
    return model, gradsum.DistributedOptimizer(make_adam(model.parameters()), model=model)


def save_experts():
    model, optimizer = build_experts(0)
    train(model, optimizer, BEFORE)
    gradsum.save_checkpoint(FOLDER / "experts", model, optimizer)
    train(model, optimizer, AFTER)
    return flatten(gradsum.full_state_dict(model))


def resume_experts(replicas=1):
    model, optimizer = build_experts(1, replicas)
    gradsum.load_checkpoint(FOLDER / "experts", model, optimizer)
    train(model, optimizer, AFTER)
    return flatten(gradsum.full_state_dict(model))


def resume_experts_with_replicas():
    return resume_experts(replicas=2)


# -- hosted tables --------------------------------------------------------------------------------


def build_hosted_model(seed, rule):
    table = gradsum.HostedEmbedding("items", 6, 2, optimizer=rule, lr=0.1, seed=seed)
    model = nn.Sequential(table, fill(nn.Linear(2, 1), seed))
    return model, gradsum.DistributedOptimizer(make_sgd(model, momentum=0), model=model)


def train_hosted_model(model, optimizer, steps):
    train(model, optimizer, steps, lambda model, step: (model(make_ids(step)) - 1).square().mean())
    return flatten(gradsum.full_state_dict(model))


def save_table():
    model, optimizer = build_hosted_model(0, "sparse_adam")
    train_hosted_model(model, optimizer, BEFORE)
    model[0].save(FOLDER / "table.npz")
    if gradsum.rank() == 0:
        torch.save(model.state_dict(), FOLDER / "table_model.pt")
    return [model[0].fetch_weight(), train_hosted_model(model, optimizer, AFTER)]


def resume_table():
    model, optimizer = build_hosted_model(1, "sparse_adam")
    model[0].load(FOLDER / "table.npz")
    model.load_state_dict(load("table_model.pt"))
    saved = gradsum.HostedEmbedding.read_weight(FOLDER / "table.npz")
    return [saved, train_hosted_model(model, optimizer, AFTER)]


def save_hosted_model():
    model, optimizer = build_hosted_model(0, "sgd")
    train_hosted_model(model, optimizer, BEFORE)
    gradsum.save_checkpoint(FOLDER / "hosted_model", model, optimizer)
    return train_hosted_model(model, optimizer, AFTER)


def resume_hosted_model():
    model, optimizer = build_hosted_model(1, "sgd")
    gradsum.load_checkpoint(FOLDER / "hosted_model", model, optimizer)
    return train_hosted_model(model, optimizer, AFTER)


# -- State ----------------------------------------------------------------------------------------


def train_with_state(is_saving):
    """Train for two epochs of three steps. The checkpoint is from within the second epoch."""
    name = f"state.{gradsum.rank()}.pt"
    data = TensorDataset(make_values(0, 24, 3))
    sampler = gradsum.ElasticSampler(data, shuffle=False)
    model = nn.Sequential(make_mlp(0 if is_saving else 1), nn.BatchNorm1d(3))
    optimizer = gradsum.DistributedOptimizer(make_sgd(model), model=model)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
    state = gradsum.State(
        model=model, optimizer=optimizer, scheduler=scheduler, sampler=sampler, total=0.0
    )
    if not is_saving:
        state.load_state_dict(load(name))
    for _ in state.epochs(2):
        for (inputs,) in state.batches(DataLoader(data, batch_size=4, sampler=sampler)):
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(inputs), inputs)
            loss.backward()
            optimizer.step()
            scheduler.step()
            state.total += loss.item()
            if is_saving and state.step == 3:
                torch.save(state.state_dict(), FOLDER / name)
    return [state.step, state.epoch, state.total, flatten(model.state_dict())]


def save_state():
    return train_with_state(is_saving=True)


def resume_state():
    return train_with_state(is_saving=False)


def train_with_diloco(is_saving):
    """The checkpoint is from between two averages, while the ranks have different weights."""
    name = f"diloco.{gradsum.rank()}.pt"
    model = make_mlp(0 if is_saving else 1)
    inner, outer = make_sgd(model), make_sgd(model, lr=0.7, momentum=0.9, nesterov=True)
    with gradsum.DiLoCo(model, inner, outer, sync_every=4, fragments=2, overlap=1):
        state = gradsum.State(model=model, inner=inner, outer=outer)
        if not is_saving:
            state.load_state_dict(load(name))
        for step in state.steps(10):
            train(model, inner, [step])
            if is_saving and step == 5:
                torch.save(state.state_dict(), FOLDER / name)
    return flatten(model)


def save_diloco():
    return train_with_diloco(is_saving=True)


def resume_diloco():
    return train_with_diloco(is_saving=False)


# -- freezing -------------------------------------------------------------------------------------


def build_freezer(seed):
    model = make_blocks(seed)
    optimizer = gradsum.DistributedOptimizer(make_sgd(model), model=model)
    return model, optimizer, gradsum.AutoFreeze(model, optimizer, every=2, schedule=[1, 2, 3])


def train_with_freezer(model, optimizer, freezer):
    frozen = [freezer.frozen]
    for step in AFTER:
        train(model, optimizer, [step])
        frozen.append(freezer.frozen)
    return [frozen, flatten(model)]


def save_freezer():
    model, optimizer, freezer = build_freezer(0)
    train(model, optimizer, BEFORE)
    parts = {"model": model, "optimizer": optimizer, "freezer": freezer}
    saved = {name: part.state_dict() for name, part in parts.items()}
    if gradsum.rank() == 0:
        torch.save(saved, FOLDER / "freezer.pt")
    return train_with_freezer(model, optimizer, freezer)


def resume_freezer():
    """The optimizer's state includes that of the freezer."""
    (model, optimizer, freezer), saved = build_freezer(1), load("freezer.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    return train_with_freezer(model, optimizer, freezer)


def resume_freezer_from_its_own_state():
    (model, optimizer, freezer), saved = build_freezer(1), load("freezer.pt")
    model.load_state_dict(saved["model"])
    freezer.load_state_dict(saved["freezer"])
    optimizer.load_state_dict({key: saved["optimizer"][key] for key in ("state", "param_groups")})
    return train_with_freezer(model, optimizer, freezer)


def describe_versions():
    """Return what the keys of the feature cache depend on, through the code of the blocks."""
    return {"python": "{}.{}".format(*sys.version_info), "torch": str(torch.__version__)}


def run_with_cache(directory):
    """Pass three batches through two frozen blocks, and return the cache's counts and outputs."""
    model = make_blocks()
    model[:2].requires_grad_(False).eval()
    with contextlib.closing(gradsum.FeatureCache(model, directory, adaptive=False)) as cache:
        outputs = torch.cat([model(make_batch(step, 0)[0]) for step in range(3)])
        return cache.stats.hits, cache.stats.misses, outputs.flatten().tolist()


def write_feature_cache(directory):
    *_, outputs = run_with_cache(directory)
    (file,) = directory.glob("*/*.sqlite")
    shutil.copyfile(file, FOLDER / "features.sqlite")
    recorded = {"versions": describe_versions(), "outputs": outputs}
    (FOLDER / "features.json").write_text(json.dumps(recorded) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        results = run_programs(MODULE, [f"save_{name}" for name in NAMES], Path(folder))
        write_feature_cache(Path(folder, "features"))
    expected = {name: results[f"save_{name}"] for name in NAMES}
    (FOLDER / "expected.json").write_text(format_results(expected))
