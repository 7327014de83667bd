"""The first-start records, the arriving saves and the journal of commit 0cefdf52 still load."""

import json
import os
import shutil
from pathlib import Path

import pytest
import torch

from gradsum.deploy.failover.founder_record import FounderRecord
from gradsum.proto.control import Gather, Gathered
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.journal import encoding
from gradsum.system.run_notes import Identity
from gradsum.worker.elastic.checkpoint.autosave_files import list_saves
from tests.promises.models import flatten, make_mlp, make_sgd, train
from tests.samples.successor import Successor
from tests.samples.v0_5_0.make import DATA, train_loop
from tests.scheduler.driver import spec

FOLDER = Path(__file__).with_name("0cefdf52")


@pytest.fixture(params=["attribute", "directory"])
def founded(request, tmp_path):
    """Return a directory in which node-1 has started run-1 with command-1."""
    form = json.loads((FOLDER / "first-start.json").read_text())[request.param]
    for name in form["directories"]:
        (tmp_path / name).mkdir()
    for name, value in form["attributes"].items():
        try:
            os.setxattr(tmp_path, name, value.encode())
        except OSError:
            pytest.skip("this file system has no extended attributes")
    return tmp_path


@pytest.fixture
def relaunch(founded, monkeypatch):
    def update(host, run, command="command-1", has_chosen=False):
        monkeypatch.setattr("socket.gethostname", lambda: host)
        return FounderRecord([founded], command).update(Identity(run, False), has_chosen=has_chosen)

    return update


def test_a_machine_of_the_first_start_is_recognized(founded, relaunch):
    assert relaunch("node-1", "run-1") == "/"
    assert relaunch("node-2", "run-1") == str(founded.resolve())
    assert relaunch("node-1", "run-2") == ""


def test_only_a_later_run_of_the_same_command_removes_the_record(relaunch):
    relaunch("node-1", "run-2", "command-2", has_chosen=True)
    assert relaunch("node-1", "run-1") == "/"
    relaunch("node-1", "run-2", has_chosen=True)
    assert relaunch("node-1", "run-1") == ""


@pytest.mark.parametrize(("name", "steps"), [("arriving", [6, 3]), ("arrived", [7, 6, 3])])
def test_an_arriving_save_counts_once_it_has_its_index(node, name, steps):
    shutil.copytree(FOLDER / "loop", "autosave")
    shutil.copytree(FOLDER / name, "autosave", dirs_exist_ok=True)
    assert Path("autosave/gradsum-step-7-epoch-1/.arriving").exists()
    assert [save.position[0] for save in list_saves(Path("autosave"))] == steps
    first, model = train_loop("autosave", seed=1)
    alone = make_mlp()
    train(alone, make_sgd(alone), DATA.split(4) * 2, lambda m, x: m(x).square().mean())
    assert first == steps[0]
    torch.testing.assert_close(flatten(model), flatten(alone))


def test_a_coordinator_resumes_the_job_of_the_journal(tmp_path):
    journal = Path(shutil.copy(FOLDER / "journal", tmp_path))
    contents = encoding.read(journal.read_bytes())
    assert contents.end == journal.stat().st_size
    assert [each.hello.protocol for each in contents.records if hasattr(each, "hello")] == [6] * 6
    driver = Successor(journal, workers=4, min_workers=2, max_workers=6)
    for peer in driver.tokens:
        driver.beat(peer, 3)
    plan = driver.last(b"s0", PlanMessage)
    assert (plan.job, plan.epoch, plan.members) == ("autosave", 1, ((0, 3), (1, 6), (2, 5), (3, 4)))
    assert [machine.ranks for machine in plan.machines] == [(0, 1, 2, 3)]
    bucket = spec("ddp0/2.bias..0.weight (4) 2a99214592377be4", 17)
    for peer in driver.worker_peers:
        assert driver.register(peer, 40, spec("new"), bucket) == (4, 2)
        driver.send(peer, Gather(41, "autosave at fence 0", 3, b"\xc3"))
        assert driver.last(peer, Gathered) == Gathered(41, dict.fromkeys(range(4), b"\xc3"))
    assert not driver.junk()
    assert not driver.over()
