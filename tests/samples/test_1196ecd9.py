"""Jobs continue from the saves and from the journal with sites that commit 1196ecd9 wrote."""

import shutil
from pathlib import Path

import pytest
import torch

from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.journal import encoding
from tests.promises.models import flatten, make_mlp, make_sgd, train
from tests.samples.successor import Successor
from tests.samples.v0_5_0.make import DATA, train_loop
from tests.scheduler.driver import spec

FOLDER = Path(__file__).with_name("1196ecd9")
RESCUED = "gradsum-step-7-epoch-1"


@pytest.mark.parametrize(
    ("lost", "step"),
    [((), 7), ((RESCUED,), 6), ((RESCUED, ".metadata"), 3)],
    ids=["survivor", "last", "previous"],
)
def test_a_resumed_loop_ends_like_one_process(node, lost, step):
    shutil.copytree(FOLDER / "loop", "autosave", ignore=lambda *_: lost)
    first, model = train_loop("autosave", seed=1)
    alone = make_mlp()
    train(alone, make_sgd(alone), DATA.split(4) * 2, lambda m, x: m(x).square().mean())
    assert first == step
    torch.testing.assert_close(flatten(model), flatten(alone))


def test_a_resumed_trainer_ends_like_an_uninterrupted_one(node):
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    from tests.samples.v0_4_0.make_trainer import build

    resumed, whole = build(seed=1), build(seed=0)
    assert resumed.train(shutil.copytree(FOLDER / "trainer", "saved")).global_step == 24
    whole.train()
    torch.testing.assert_close(flatten(resumed.model), flatten(whole.model))


def test_the_journal_is_read_to_its_end():
    data = (FOLDER / "journal-sites").read_bytes()
    contents = encoding.read(data)
    assert (len(contents.records), contents.end) == (13, len(data))
    hellos = [record.hello for record in contents.records if hasattr(record, "hello")]
    for role in "worker", "relay":
        assert [each.site for each in hellos if each.role == role] == ["east", "east", "west"]


def test_a_coordinator_resumes_a_job_with_sites(tmp_path):
    driver = Successor(Path(shutil.copy(FOLDER / "journal-sites", tmp_path)), workers=3)
    for peer in driver.tokens:
        driver.beat(peer, 1)
    plan = driver.last(b"s0", PlanMessage)
    assert (plan.job, plan.epoch, plan.members) == ("sites", 1, ((0, 3), (1, 5), (2, 7)))
    assert [(m.machine, m.ranks, m.shard, m.shards, m.heir) for m in plan.machines] == [
        ("boot-1:1", (0, 1), 0, 2, None),
        ("boot-1:2", (0, 1), 1, 2, None),
        ("boot-1:3", (2,), 0, 1, None),
    ]
    assert [relay.incarnation for m in plan.machines for relay in m.relays] == [2, 4, 6]
    for peer in driver.worker_peers:
        assert driver.register(peer, 20, spec("new"), spec("loss", 4)) == (1, 0)
    assert not driver.junk()
    assert not driver.over()
