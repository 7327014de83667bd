"""The record of a first start, and the run's name for scripts."""

import errno
import os
import socket
import subprocess
import sys

import pytest

from gradsum.deploy.failover.founder_record import FounderRecord
from gradsum.system.run_notes import Identity

PRINT_NAME = 'echo "$GRADSUM_RUN_NAME" >> names; test "$(wc -l < names)" != 1'


@pytest.fixture(params=["kept", "refused", "dropped"])
def attributes(request, tmp_path, monkeypatch):
    """What the file system does with extended attributes."""

    def set_attribute(*_):
        if request.param == "refused":
            raise OSError(errno.ENOTSUP, "Operation not supported")

    if request.param == "kept":
        try:
            os.setxattr(tmp_path, "user.other", b"1")
        except OSError:
            pytest.skip("the temporary directory has no extended attributes")
    else:
        monkeypatch.setattr(os, "setxattr", set_attribute)
    return request.param


def test_a_record_counts_for_its_run_and_its_disk_until_the_choice(
    tmp_path, monkeypatch, attributes
):
    def launch(run, is_founder=False, has_chosen=False):
        record = FounderRecord([tmp_path / "missing", tmp_path], "command")
        return record.update(Identity(run, is_founder), has_chosen=has_chosen)

    launch("ours", is_founder=True)
    visible = [] if attributes == "kept" else [True]  # git does not show an empty directory
    assert [path.is_dir() for path in tmp_path.rglob("*")] == visible
    assert [launch("ours"), launch("other"), launch("ours")] == ["/", "", "/"]
    monkeypatch.setattr(socket, "gethostname", lambda: "another machine")
    assert launch("ours") == str(tmp_path)
    assert launch("ours", has_chosen=True) == "" and not any(tmp_path.iterdir())
    assert launch("ours") == ""


def test_a_machine_that_misses_the_first_start_keeps_no_record(tmp_path, attributes):
    record = FounderRecord([tmp_path], "command")
    for is_founder in True, False:
        assert record.update(Identity("ours", is_founder), has_chosen=False) == ""
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(
    "words",
    [
        "launch --standalone --min-workers 1 --max-restarts 1 --",
        pytest.param("run --standalone --max-restarts 1 --no-python", marks=pytest.mark.long),
    ],
)
def test_a_restart_keeps_the_name_and_a_launch_gets_a_new_one(words, tmp_path, monkeypatch):
    monkeypatch.delenv("GRADSUM_RUN_NAME", raising=False)
    command = [sys.executable, "-m", "gradsum", *words.split(), "sh", "-c", PRINT_NAME]
    for _ in range(2):
        subprocess.run(command, cwd=tmp_path, check=True, timeout=120)
    first, restarted, second = (tmp_path / "names").read_text().split()
    assert first == restarted != second
