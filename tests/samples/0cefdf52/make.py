"""Writes the samples in this folder. They stay as commit 0cefdf52 wrote them.

In a checkout of that commit, with a temporary directory that has extended attributes:

    PYTHONPATH=$PWD/src:$PWD python PATH/OF/THIS/make.py
"""

import contextlib
import json
import os
import shutil
import tempfile
from pathlib import Path
from unittest import mock

from gradsum.deploy.launch.founder_record import FounderRecord
from gradsum.system.run_notes import Identity
from gradsum.worker.checkpoint import autosave_files
from tests.samples.v0_4_0 import make_journal
from tests.samples.v0_5_0.make import run_until_lost

FOLDER = Path(__file__).parent
RESCUED = "gradsum-step-7-epoch-1"


class Interrupted(Exception):
    """Stands for the loss of the machine."""


@mock.patch("socket.gethostname", lambda: "node-1")
def record_first_start():
    """Return what a founder leaves on its directory. Git can store neither form."""
    with tempfile.TemporaryDirectory() as folder:
        FounderRecord([Path(folder)], "command-1").update(Identity("run-1", True), has_chosen=False)
        names = [name for name in os.listxattr(folder) if name.startswith("user.")]
        return {
            "attributes": {name: os.getxattr(folder, name).decode() for name in names},
            "directories": os.listdir(folder),
        }


def write_first_starts():
    forms = {"attribute": record_first_start()}
    assert forms["attribute"]["attributes"]
    with mock.patch("os.setxattr", side_effect=OSError):
        forms["directory"] = record_first_start()
    (FOLDER / "first-start.json").write_text(json.dumps(forms, indent=1) + "\n")


def move_partly(source, target, *, has_index):
    """Move a save without renaming it, and stop just before or after its index is copied."""
    copy_file = autosave_files._copy_file

    def copy_until_index(old, new):
        if has_index or new.name != ".metadata":
            copy_file(old, new)
        if new.name == ".metadata":
            raise Interrupted

    target.parent.mkdir()
    with (
        mock.patch.object(Path, "rename", side_effect=OSError),
        mock.patch.object(autosave_files, "_copy_file", copy_until_index),
        contextlib.suppress(Interrupted),
    ):
        autosave_files.move_folder(source, target)


def write_saves():
    with tempfile.TemporaryDirectory() as folder:
        run_until_lost("loop", Path(folder))
        saves = Path(folder, "autosave")
        shutil.copytree(saves, FOLDER / "loop", ignore=shutil.ignore_patterns(RESCUED))
        move_partly(saves / RESCUED, FOLDER / "arriving" / RESCUED, has_index=False)
        move_partly(saves / RESCUED, FOLDER / "arrived" / RESCUED, has_index=True)


@mock.patch.object(make_journal, "SAMPLE", FOLDER / "journal")
def write_journal():
    with tempfile.TemporaryDirectory() as folder:
        make_journal.main(Path(folder))


if __name__ == "__main__":
    write_first_starts()
    write_saves()
    write_journal()
