"""What 0.9.0 has stored with the setting ``behavior``, which was then removed, still opens."""

import pickle
from pathlib import Path

import torch

import gradsum
from gradsum.config import load
from tests.samples.removed_setting.make import make_model

FOLDER = Path(__file__).with_name("removed_setting")


def test_the_other_keys_of_the_file_apply_with_one_warning():
    settings = load({}, {}, FOLDER / "gradsum.toml")
    assert (settings.lease, settings.differentiable) == (45, False)
    (warning,) = settings.variable_warnings()
    assert warning.startswith(f"behavior in {FOLDER / 'gradsum.toml'} has no effect")


def test_the_variable_is_named_as_removed():
    (warning,) = load({}, {"GRADSUM_BEHAVIOR": "0.7"}).variable_warnings()
    assert warning.startswith("GRADSUM_BEHAVIOR has no effect, since that setting was removed")


def test_pickled_settings_keep_their_other_values():
    settings = pickle.loads((FOLDER / "settings.pickle").read_bytes())
    assert (settings.lease, settings.differentiable) == (45, False)
    assert not hasattr(settings, "behavior")


def test_a_whole_model_keeps_its_frozen_blocks_in_eval_mode():
    saved = torch.load(FOLDER / "frozen.pt", weights_only=False)
    torch.testing.assert_close(saved["model"].train()(torch.ones(2)), saved["output"])


def test_a_freezer_continues_with_the_blocks_of_its_state():
    saved = torch.load(FOLDER / "frozen.pt", weights_only=False)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    freezer = gradsum.AutoFreeze(model, optimizer, every=2, schedule="geometric")
    freezer.load_state_dict(saved["freezer"])
    assert freezer.state_dict() == saved["freezer"]
    trainable = [name for name, each in model.named_parameters() if each.requires_grad]
    assert trainable == ["1.weight", "1.bias"]
    freezer.close()
