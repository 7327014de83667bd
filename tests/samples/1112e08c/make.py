"""Writes the samples in this folder. They stay as commit 1112e08c wrote them.

In a checkout of that commit:

    PYTHONPATH=$PWD/src:$PWD python PATH/OF/THIS/make.py
"""

import contextlib
import os
import tempfile
from pathlib import Path
from unittest import mock

import safetensors.torch
import torch

import gradsum
import gradsum.torch
from tests.frameworks.small_trainers import build
from tests.samples.v0_4_0 import make_journal
from tests.samples.v0_6_0.make_loop import train_loop
from tests.support.bucket import Bucket, read_files, write_files

FOLDER = Path(__file__).parent


def save_file(tensors, path, metadata=None):
    """Write like safetensors, whose native rename the bucket would not see."""
    Path(f"{path}.tmp").write_bytes(safetensors.torch.save(tensors, metadata))
    Path(f"{path}.tmp").replace(path)


def write_loop():
    gradsum.init()
    with Bucket("loop"):
        train_loop("loop", seed=0, steps=7)
    gradsum.shutdown()
    write_files(FOLDER / "loop", read_files("loop"))


@mock.patch.object(safetensors.torch, "save_file", save_file)
@mock.patch.dict(os.environ, MASTER_ADDR="127.0.0.1")
def write_trainer():
    """Keep what a kill leaves while the state of step 4 is being written."""
    gradsum.torch.init_node_group()
    with Bucket("run", records=True) as bucket:
        build(False, max_steps=6, save_steps=2).train()
    torch.distributed.destroy_process_group()
    gradsum.shutdown()
    files = next(it for it in bucket.remains if "checkpoint-4/trainer_state.json" in it)
    kept = {name: data for name, data in files.items() if not name.endswith("training_args.bin")}
    write_files(FOLDER / "trainer", kept)


@mock.patch.object(make_journal, "SAMPLE", FOLDER / "journal")
def write_journal():
    with tempfile.TemporaryDirectory() as folder:
        make_journal.main(Path(folder))


if __name__ == "__main__":
    write_journal()
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        write_loop()
        write_trainer()
