"""Writes the samples in this folder. They stay as commit 1196ecd9 wrote them.

In a checkout of that commit:

    PYTHONPATH=$PWD/src:$PWD python PATH/OF/THIS/make.py
"""

import contextlib
import importlib
import os
import shutil
import tempfile
from pathlib import Path

from gradsum.scheduler.journal import encoding
from tests.samples.v0_5_0.make import LOST_STEP, run_until_lost
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until

FOLDER = Path(__file__).parent
SITES = ("east", "east", "west")


def write_saves():
    for name, saved in {"loop": "autosave", "trainer": f"run/checkpoint-{LOST_STEP}"}.items():
        with tempfile.TemporaryDirectory() as folder:
            run_until_lost(name, Path(folder))
            ignored = shutil.ignore_patterns("training_args.bin")
            shutil.copytree(Path(folder, saved), FOLDER / name, ignore=ignored)


def run_with_sites(folder):
    """Return the journal of a running job, with a worker and a relay on each simulated machine."""
    paths = os.pathsep.join(str(ROOT / each) for each in ("tests/device/cluster/site", "src", ""))
    shared = {"PYTHONPATH": paths, "SIM_MACHINE": "0", "GRADSUM_TRANSPORT": "tcp"}
    with contextlib.closing(Daemons(folder, **shared)) as daemons:
        daemons.start(len(SITES), 1, 1, "--journal", "journal")
        relay = ("server", "--relay", "--bind", "127.0.0.1", "--coordinator", daemons.address)
        workers = []
        for rank, site in enumerate(SITES):
            env = {"SIM_MACHINE": str(rank), "GRADSUM_SITE": site, "GRADSUM_LOCAL": "relay"}
            daemons.gradsum(*relay, **env).wait_for_log(" ready on ", START)
            acts = ("sum:loss", "await:copied")
            workers.append(daemons.worker(rank, len(SITES), *acts, GRADSUM_JOB="sites", **env))
        until(lambda: all("sum loss" in each.out for each in workers), START, "all have the sum")
        data = (folder / "journal").read_bytes()
        (folder / "copied").touch()
        for worker in workers:
            assert worker.wait(START) == 0, worker.tail
    return data


def write_journal():
    with tempfile.TemporaryDirectory() as folder:
        data = run_with_sites(Path(folder))
    anonymize = importlib.import_module("tests.samples.67665eda.make").anonymize
    frames = [encoding.HEAD]
    for rest in data.split(encoding.MARK)[1:]:
        records = encoding.read(encoding.HEAD + encoding.MARK + rest).records
        assert encoding.frame(records) == encoding.MARK + rest
        frames.append(encoding.frame(map(anonymize, records)))
    (FOLDER / "journal-sites").write_bytes(b"".join(frames))


if __name__ == "__main__":
    write_journal()
    write_saves()
