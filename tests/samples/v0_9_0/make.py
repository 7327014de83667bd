"""Writes the samples in this folder. They stay as release 0.9.0 wrote them:

PYTHONPATH=CHECKOUT_OF_0_9_0/src:$PWD python -m tests.samples.v0_9_0.make
"""

import contextlib
import importlib
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
import torch

import gradsum
import gradsum.torch
from gradsum.scheduler.journal import encoding
from gradsum.scheduler.members.durable_state import Receipt
from gradsum.settings.leader_notes import WAIT_VARIABLE
from tests.frameworks.best_step import train
from tests.frameworks.small_trainers import Launcher
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until

FOLDER = Path(__file__).parent


def write_journal(folder):
    """Keep the journal of a job with a running value, whose rank 1 has left with a receipt."""
    journal = folder / "journal"

    def has_receipt():
        records = encoding.read(journal.read_bytes()).records
        return any(isinstance(record, Receipt) for record in records)

    with contextlib.closing(Daemons(folder)) as daemons:
        daemons.start(2, 1, 1, "--journal", "journal")
        script = [sys.executable, str(ROOT / "tests/e2e/lost_push_worker.py"), "push_pull", "."]
        job = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2", "GRADSUM_OWNER": "ab12"}
        (folder / "leave").touch()
        _, leaver = (daemons.spawn(script, RANK=rank, **job) for rank in "01")
        assert leaver.wait(START) == 0, leaver.tail
        until(has_receipt, START, "the receipt")
        frames = journal.read_bytes().split(encoding.MARK)[1:]
    anonymize = importlib.import_module("tests.samples.67665eda.make").anonymize
    writes = (encoding.read(encoding.HEAD + encoding.MARK + each).records for each in frames)
    data = encoding.HEAD + b"".join(encoding.frame(map(anonymize, each)) for each in writes)
    (FOLDER / "journal").write_bytes(data)


def write_trainer(folder):
    """Keep what a Trainer leaves during the script's ending, if its best step is not its last."""
    with contextlib.chdir(folder), pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
        gradsum.torch.init_node_group()
        Launcher(monkeypatch, folder)
        monkeypatch.setenv(WAIT_VARIABLE, "1")
        train()
        torch.distributed.destroy_process_group()
        gradsum.shutdown()
    ignore = shutil.ignore_patterns("training_args.bin")
    shutil.copytree(folder / "run", FOLDER / "trainer", ignore=ignore)


if __name__ == "__main__":
    for write in write_journal, write_trainer:
        with tempfile.TemporaryDirectory() as name:
            write(Path(name))
