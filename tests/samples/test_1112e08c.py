"""The save on a bucket and the journal of commit 1112e08c still load."""

import contextlib
import shutil
from pathlib import Path

import pytest
import torch

from gradsum.proto.control import Gather, Gathered
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.journal import encoding
from gradsum.worker.elastic.checkpoint.autosave_files import list_saves
from tests.promises.models import flatten
from tests.samples.successor import Successor
from tests.samples.v0_6_0.make_loop import train_loop
from tests.scheduler.driver import spec
from tests.support.bucket import Bucket

FOLDER = Path(__file__).with_name("1112e08c")


@pytest.mark.parametrize("mount", [Bucket, contextlib.nullcontext], ids=["bucket", "disk"])
def test_a_loop_resumes_from_the_numbered_indexes(node, mount):
    shutil.copytree(FOLDER / "loop", "autosave")
    assert [save.position[0] for save in list_saves(Path("autosave"))] == [7, 6]
    with mount("autosave"):
        first, resumed = train_loop("autosave", seed=1)
    _, whole = train_loop("whole", seed=0)
    assert first == 7
    torch.testing.assert_close(flatten(resumed.model), flatten(whole.model))


def test_a_coordinator_resumes_the_job_of_the_journal(tmp_path):
    journal = Path(shutil.copy(FOLDER / "journal", tmp_path))
    contents = encoding.read(journal.read_bytes())
    assert contents.end == journal.stat().st_size
    hellos = [each.hello for each in contents.records if hasattr(each, "hello")]
    assert [(each.protocol, each.restart, each.host) for each in hellos] == [(6, 0, "node-1")] * 6
    driver = Successor(journal, workers=4, min_workers=2, max_workers=6)
    for peer in driver.tokens:
        driver.beat(peer, 3)
    plan = driver.last(b"s0", PlanMessage)
    assert (plan.job, plan.epoch, plan.members) == ("autosave", 1, ((0, 3), (1, 6), (2, 4), (3, 5)))
    assert [machine.ranks for machine in plan.machines] == [(0, 1, 2, 3)]
    bucket = spec("ddp0/2.bias..0.weight (4) 2a99214592377be4", 17)
    for peer in driver.worker_peers:
        assert driver.register(peer, 40, spec("new"), bucket) == (4, 2)
        driver.send(peer, Gather(41, "autosave at fence 0", 3, b"\xc3"))
        assert driver.last(peer, Gathered) == Gathered(41, dict.fromkeys(range(4), b"\xc3"))
    assert not driver.junk()
    assert not driver.over()
