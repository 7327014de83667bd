"""Writes the checkpoints of ``autosave`` in this folder. They stay as release 0.4.0 wrote them:

PYTHONPATH=CHECKOUT_OF_0_4_0/src:$PWD python -m tests.samples.v0_4_0.make

Each run saves within its first epoch and trains on. Its final values go to ``expected.json``.
``resume_NAME`` starts from other weights, and must return the same.
"""

import shutil
import tempfile
from pathlib import Path

import numpy as np
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import gradsum
import gradsum.torch
from tests.promises.models import flatten, make_mlp, make_sgd, make_values
from tests.promises.nodes import in_nodes
from tests.promises.results import format_results, run_programs

MODULE = "tests.samples.v0_4_0.make"
FOLDER = Path(__file__).parent
NAMES = ("sampler", "stream")
DATA = make_values(0, 23, 3)
SAVED_STEP = 3


class Rows(IterableDataset):
    def __iter__(self):
        return iter(DATA)


def train(name, is_saving=False):
    if not is_saving and gradsum.is_leader():
        shutil.copytree(FOLDER / name, name)
    gradsum.barrier()
    model = gradsum.torch.attach(nn.parallel.DistributedDataParallel(make_mlp(not is_saving)))
    if name == "stream":
        loader = DataLoader(data := gradsum.ElasticStream(Rows()), batch_size=2)
    else:
        loader = DataLoader(DATA, 2, sampler=(data := gradsum.ElasticSampler(DATA, shuffle=False)))
    optimizer, counts = make_sgd(model), np.zeros(2, np.int16)
    state = gradsum.State(model=model, optimizer=optimizer, data=data, counts=counts)
    state.autosave(name, every=SAVED_STEP)
    assert state.step == (0 if is_saving else SAVED_STEP)
    for epoch in state.epochs(2):
        for batch in state.batches(loader, global_batch=5):
            if is_saving and state.step == SAVED_STEP + 1 and gradsum.is_leader():
                shutil.copytree(name, FOLDER / name)
            optimizer.zero_grad()
            for inputs in batch:
                batch.scale_loss(model(inputs).square().mean()).backward()
            optimizer.step()
            counts[epoch] += 1
    return {"step": state.step, "counts": counts.tolist(), "weights": flatten(model)}


@in_nodes(size=2)
def save_sampler():
    return train("sampler", is_saving=True)


@in_nodes(size=2)
def save_stream():
    return train("stream", is_saving=True)


@in_nodes(size=2)
def resume_sampler():
    return train("sampler")


@in_nodes(size=2)
def resume_stream():
    return train("stream")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        results = run_programs(MODULE, [f"save_{name}" for name in NAMES], Path(folder))
    expected = {name: results[f"save_{name}"] for name in NAMES}
    (FOLDER / "expected.json").write_text(format_results(expected))
