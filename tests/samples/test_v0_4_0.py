"""Training continues from the checkpoints that ``autosave`` of release 0.4.0 wrote."""

import json

import pytest

from tests.promises.models import flatten, make_mlp, make_sgd, train
from tests.promises.results import list_differences, run_programs
from tests.samples.v0_4_0 import make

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
