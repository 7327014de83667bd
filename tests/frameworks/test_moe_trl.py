"""TRL's trainers on sharded experts, in real processes."""

from pathlib import Path

from tests.support import ROOT, forks
from tests.support.launch import launch


def test_trainers_equal_a_single_process(tmp_path):
    worker = str(Path(__file__).with_name("moe_trl_worker.py"))
    for ranks in (1, 2):
        done = launch(
            ranks, worker, str(tmp_path), servers=1, PYTHONPATH=str(ROOT), **forks.WITH_TRAINER
        )
        assert done.returncode == 0, done.stdout + done.stderr
