"""Training continues from the ``autosave`` directories and the journal of release 0.4.0."""

import json
import shutil
from pathlib import Path

import pytest

from gradsum.proto.control import Gather, Gathered
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.journal import encoding
from tests.promises.models import flatten, make_mlp, make_sgd, train
from tests.promises.results import list_differences, run_programs
from tests.samples.successor import Successor
from tests.samples.v0_4_0 import make
from tests.scheduler.driver import spec

EXPECTED = json.loads((make.FOLDER / "expected.json").read_text())


def test_resumed_training_ends_like_the_run_that_saved(tmp_path):
    expected = {f"resume_{name}": EXPECTED[name] for name in make.NAMES}
    assert not list(list_differences(expected, run_programs(make.MODULE, expected, tmp_path), ""))


@pytest.mark.parametrize("name", make.NAMES)
def test_the_recorded_weights_are_those_of_one_process(name):
    model = make_mlp()
    train(model, make_sgd(model), make.DATA.split(5) * 2, lambda m, x: m(x).square().mean())
    (recorded,) = EXPECTED[name][0]["weights"].values()
    assert not list(list_differences(recorded, flatten(model).tolist(), "weights"))


def test_a_coordinator_resumes_the_job_of_the_journal(tmp_path):
    journal = Path(shutil.copy(make.FOLDER / "journal", tmp_path))
    assert encoding.read(journal.read_bytes()).end == journal.stat().st_size
    driver = Successor(journal, workers=4, min_workers=2, max_workers=6)
    for peer in driver.tokens:
        driver.beat(peer, 3)
    plan = driver.last(b"s0", PlanMessage)
    assert (plan.job, plan.epoch, plan.members) == ("autosave", 1, ((0, 3), (1, 5), (2, 6), (3, 4)))
    bucket = spec("ddp0/2.bias..0.weight (4) 2a99214592377be4", 17)
    for peer in driver.worker_peers:
        assert driver.register(peer, 20, spec("new"), bucket) == (3, 1)
        driver.send(peer, Gather(21, "autosave at fence 0", 3, b"\xc3"))
        assert driver.last(peer, Gathered) == Gathered(21, dict.fromkeys(range(4), b"\xc3"))
    assert not driver.junk()
    assert not driver.over()
