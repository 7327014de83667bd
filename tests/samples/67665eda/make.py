"""Writes the samples in this folder. They stay as commit 67665eda (release 0.3.0) wrote them:

PYTHONPATH=CHECKOUT_OF_67665EDA/src:$PWD python -m tests.samples.67665eda.make

Each run trains, saves, trains on, and returns the final values, which go to ``expected.json``.
``resume_NAME`` starts from other weights on two ranks, loads, and must return the same.
"""

import contextlib
import json
import socket
import sys
import tempfile
from pathlib import Path

import torch
from torch import nn
from torch.distributed._composable.fsdp import fully_shard
from torch.distributed.device_mesh import init_device_mesh

import gradsum
import gradsum.torch
from gradsum.proto.codec import pack, unpack
from tests.promises.models import flatten, make_batch, make_blocks, make_mlp, make_sgd, train
from tests.promises.nodes import in_nodes
from tests.promises.program_rank import encode
from tests.promises.results import format_results, run_programs
from tests.support.daemons import START, Daemons

MODULE = "tests.samples.67665eda.make"
FOLDER = Path(__file__).parent
NODE_SAMPLES = ("ddp", "fsdp", "diloco")
BEFORE, AFTER = range(3), range(3, 6)
"""The steps before and after saving."""


def make_adam(parameters):
    return torch.optim.AdamW(parameters, lr=0.01)


# -- pipelines ------------------------------------------------------------------------------------


def build_pipeline(seed, cut=2):
    return gradsum.Pipeline(
        make_blocks(seed),
        lambda parameters: [
            torch.optim.SGD([p for p in parameters if p.ndim == 2], lr=0.1, momentum=0.5),
            make_adam([p for p in parameters if p.ndim == 1]),
        ],
        example=make_batch(0, 0),
        loss_fn=nn.functional.mse_loss,
        stages=[[0, 1]],
        cut=[cut],
        microbatches=2,
    )


def train_pipeline(pipe, steps):
    for step in steps:
        pipe.step(*make_batch(step, 0))
    return flatten(gradsum.full_state_dict(pipe.model))


def save_pipeline():
    pipe = build_pipeline(0)
    train_pipeline(pipe, BEFORE)
    gradsum.save_checkpoint(FOLDER / "pipeline", pipe.model, pipe.optimizer, step=BEFORE.stop)
    stage = {"model": pipe.model.state_dict(), "optimizer": pipe.optimizer.state_dict()}
    torch.save(stage, FOLDER / f"stage.{gradsum.rank()}.pt")
    return train_pipeline(pipe, AFTER)


def resume_pipeline(cut=2):
    pipe = build_pipeline(1, cut)
    values = gradsum.load_checkpoint(FOLDER / "pipeline", pipe.model, pipe.optimizer)
    return train_pipeline(pipe, range(values["step"], AFTER.stop))


def resume_pipeline_with_another_cut():
    return resume_pipeline(cut=1)


def load_stage(rank):
    return torch.load(FOLDER / f"stage.{rank}.pt", weights_only=True)


def resume_stage():
    pipe, saved = build_pipeline(1), load_stage(gradsum.rank())
    pipe.model.load_state_dict(saved["model"])
    pipe.optimizer.load_state_dict(saved["optimizer"])
    return train_pipeline(pipe, AFTER)


# -- elastic nodes --------------------------------------------------------------------------------


def compute_loss(model, step, shard=None):
    """There are two shards of data, so two ranks have the same mean gradient as four."""
    inputs, targets = make_batch(step, gradsum.rank() % 2 if shard is None else shard)
    return nn.functional.mse_loss(model(inputs), targets)


def train_in_nodes(name, is_saving=False):
    model = make_mlp(0 if is_saving else 1)
    if name == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    optimizer, parts = make_adam(model.parameters()), {}
    if name == "diloco":
        parts["outer"] = make_sgd(model, lr=0.7, momentum=0.9, nesterov=True)
        block = gradsum.DiLoCo(model, optimizer, parts["outer"], sync_every=3)
    else:
        gradsum.torch.attach(model)
        block = contextlib.nullcontext()
    with block:
        state = gradsum.State(model=model, optimizer=optimizer, total=torch.zeros(1), **parts)
        if not is_saving:
            gradsum.load_checkpoint(FOLDER / name, model, optimizer, state=state)
        for step in state.steps(AFTER.stop):
            train(model, optimizer, [step], compute_loss)
            state.total = state.total + step
            if is_saving and step == BEFORE[-1]:
                gradsum.save_checkpoint(FOLDER / name, model, optimizer, state=state)
                if gradsum.rank() == 0:  # the next step waits for this rank
                    Path("journal.copy").write_bytes(Path("journal").read_bytes())
    weights = {k: v if name == "ddp" else v.full_tensor() for k, v in model.state_dict().items()}
    return {"step": state.step, "total": state.total, "weights": flatten(weights)}


@in_nodes(size=2)
def resume_ddp():
    return train_in_nodes("ddp")


@in_nodes(size=1)
def resume_ddp_in_smaller_nodes():
    return train_in_nodes("ddp")


@in_nodes(size=2)
def resume_fsdp():
    return train_in_nodes("fsdp")


@in_nodes(size=2)
def resume_diloco():
    return train_in_nodes("diloco")


def run_node_worker(name):
    gradsum.torch.init_node_group("gloo")
    result = encode(train_in_nodes(name, is_saving=True))
    Path(f"results.{gradsum.rank()}").write_text(json.dumps(result))
    gradsum.shutdown()


def save_in_nodes(name, folder):
    """Run an elastic job of two nodes with two ranks each, and return the first node's results."""
    with contextlib.closing(Daemons(folder, GLOO_SOCKET_IFNAME="lo")) as daemons:
        daemons.start(4, 1, 1, "--min-workers", "2", "--max-workers", "6", "--journal", "journal")
        launch = f"launch --coordinator {daemons.address} --job {name} --nnodes 2".split()
        worker = ["--nproc-per-node", "2", "--", sys.executable, __file__, name]
        for launcher in [daemons.gradsum(*launch, "--node-rank", n, *worker) for n in "01"]:
            assert launcher.wait(START) == 0, launcher.tail
    return [json.loads((folder / f"results.{rank}").read_text()) for rank in "01"]


def anonymize(value):
    """Replace the host name and the boot ID in a journal record."""
    if isinstance(value, str):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return value.replace(boot, "boot-1").replace(socket.gethostname(), "node-1")
    if type(value).__name__ == "Answer":  # its values are packed
        values = {k: pack(anonymize(unpack(v, 1 << 20))) for k, v in value.values.items()}
        return value._replace(values=values)
    if isinstance(value, dict):
        return {key: anonymize(item) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return getattr(value, "_make", tuple)(map(anonymize, value))
    return value


def write_journal(data):
    from gradsum.scheduler.journal import encoding  # its place at that commit

    frames = [encoding.HEAD]
    for rest in data.split(encoding.MARK)[1:]:
        records = encoding.read(encoding.HEAD + encoding.MARK + rest).records
        assert encoding.frame(records) == encoding.MARK + rest
        frames.append(encoding.frame(map(anonymize, records)))
    (FOLDER / "journal-nodes").write_bytes(b"".join(frames))


def main():
    with tempfile.TemporaryDirectory() as folder:
        results = run_programs(MODULE, ["save_pipeline"], Path(folder))
    expected = {"pipeline": results["save_pipeline"]}
    for name in NODE_SAMPLES:
        with tempfile.TemporaryDirectory() as folder:
            expected[name] = save_in_nodes(name, Path(folder))
            if name == "ddp":
                write_journal(Path(folder, "journal.copy").read_bytes())
    (FOLDER / "expected.json").write_text(format_results(expected))


if __name__ == "__main__":
    if sys.argv[1:]:
        run_node_worker(sys.argv[1])
    else:
        main()
