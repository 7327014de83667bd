"""The hook for sampled inputs is in no copy of a model, however the model copies itself."""

import copy
import gc
import pickle
import weakref

import pytest
import torch
from torch import nn

from gradsum.worker.steps.input_hook import InputHook


class SharesItsState(nn.Linear):
    def __getstate__(self):
        return self.__dict__


def double(module, args):
    return (2 * args[0],)


MODELS = {
    "plain": lambda: nn.Linear(2, 2),
    "own state": lambda: SharesItsState(2, 2),
    "traced": lambda: torch.fx.symbolic_trace(nn.Sequential(nn.Linear(2, 2))),
    "parametrized": lambda: nn.utils.parametrizations.weight_norm(nn.Linear(2, 2)),
}


@pytest.mark.parametrize("kind", MODELS)
def test_copies_lack_the_hook_and_the_model_keeps_it(kind):
    model, seen, inputs = MODELS[kind](), [], torch.ones(2)
    names = set(vars(model))
    hook = InputHook(model, lambda *given: seen.append(given))
    copies = [copy.deepcopy(model)]
    if kind == "parametrized":  # torch cannot pickle it
        assert set(vars(copies[0])) == names
    else:
        assert b"gradsum" not in pickle.dumps([model, *copies])
        copies.append(pickle.loads(pickle.dumps(model)))
    expected = model(input=inputs) if kind == "plain" else model(inputs)
    assert all(each(inputs).equal(expected) for each in copies) and len(seen) == 1
    hook.remove()
    assert set(vars(model)) == names and not model._forward_pre_hooks


def test_copies_keep_the_hooks_of_the_script_and_the_model_can_be_freed():
    model = nn.Identity()
    model.register_forward_pre_hook(double)
    hook = InputHook(model, lambda *_: None)
    assert copy.deepcopy(model)(1) == pickle.loads(pickle.dumps(model))(1) == 2
    reference = weakref.ref(model)
    del model
    gc.collect()
    assert reference() is None and hook.remove() is None


@pytest.mark.parametrize("copy_attributes", [copy.copy, copy.deepcopy])
def test_a_clone_of_the_attributes_is_saved_and_scripted_as_itself(copy_attributes):
    model, clone = nn.Linear(2, 2), nn.Linear.__new__(nn.Linear)
    hook = InputHook(model, lambda *_: None)
    assert b"gradsum" not in pickle.dumps(vars(model))
    vars(clone).update(copy_attributes(vars(model)))
    clone.tag = "clone"
    assert pickle.loads(pickle.dumps(clone)).tag == "clone"
    if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript
        assert torch.jit.script(clone).tag == "clone"
        assert torch.jit.script(model)(torch.ones(2)).equal(model(torch.ones(2)))
    hook.remove()
    assert not vars(model._forward_pre_hooks)
