"""Writes the journal in this folder. It stays as release 0.4.0 wrote it:

PYTHONPATH=CHECKOUT_OF_0_4_0/src:$PWD python -m tests.samples.v0_4_0.make_journal
"""

import contextlib
import importlib
import shutil
import sys
import tempfile
from pathlib import Path

from torch import nn

import gradsum
import gradsum.torch
from gradsum.scheduler.journal import encoding
from tests.promises.models import make_mlp, make_sgd, make_values
from tests.support.daemons import START, Daemons

SAMPLE = Path(__file__).with_name("journal")


def run_worker():
    gradsum.torch.init_node_group("gloo")
    model = gradsum.torch.attach(nn.parallel.DistributedDataParallel(make_mlp()))
    state = gradsum.State(model=model, optimizer=(optimizer := make_sgd(model)))
    state.autosave("checkpoint", every=2)
    for step in state.steps(5):
        if step == 3 and gradsum.rank() == 0:  # the step waits for this rank
            shutil.copy("journal", "journal.copy")
        model(make_values(step, 2, 3)).square().mean().backward()
        optimizer.step()
    gradsum.shutdown()


def main(folder):
    with contextlib.closing(Daemons(folder, GLOO_SOCKET_IFNAME="lo")) as daemons:
        daemons.start(4, 1, 1, "--min-workers", "2", "--max-workers", "6", "--journal", "journal")
        launch = f"launch --coordinator {daemons.address} --job autosave --nnodes 2".split()
        worker = ["--nproc-per-node", "2", "--", sys.executable, __file__, "worker"]
        for launcher in [daemons.gradsum(*launch, "--node-rank", n, *worker) for n in "01"]:
            assert launcher.wait(START) == 0, launcher.tail
    anonymize = importlib.import_module("tests.samples.67665eda.make").anonymize
    frames = (folder / "journal.copy").read_bytes().split(encoding.MARK)[1:]
    writes = (encoding.read(encoding.HEAD + encoding.MARK + each).records for each in frames)
    SAMPLE.write_bytes(encoding.HEAD + b"".join(encoding.frame(map(anonymize, w)) for w in writes))


if __name__ == "__main__":
    if sys.argv[1:]:
        run_worker()
    else:
        with tempfile.TemporaryDirectory() as name:
            main(Path(name))
