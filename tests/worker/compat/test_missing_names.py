"""A release that lacks a patched or private name costs only the feature that needs it."""

import subprocess
import sys
from functools import partial
from importlib import import_module

import pytest
import torch

from gradsum.errors import UsageError
from gradsum.worker.compat import import_hooks, missing, patches, patching, stack
from tests.worker.compat.targets import TARGETS


def rename(target):
    return "future." + target.replace("*", "family")


def write_release(root, targets, absent):
    """Write a library that has these targets, except for those that start with ``absent``."""
    for target in targets:
        module, _, path = target.partition(":")
        folder = root
        for part in module.split("."):
            folder /= part
            if ".".join(folder.relative_to(root).parts) + ":" == absent:
                break
            folder.mkdir(exist_ok=True)
            with (folder / "__init__.py").open("a") as file:
                file.write("__version__ = '99.1'\n")
        else:
            owner, dot, names = path.rpartition(".")
            lines = [f"{owner} = vars().get({owner!r}) or type('C', (), {{}})"] if owner else []
            lines += [f"{owner}{dot}{name} = lambda *_: 7" for name in names.split("|")]
            with (folder / "__init__.py").open("a") as file:
                file.write("\n".join(lines[: bool(owner)] if target == absent else lines) + "\n")
                file.write(f"del {owner}\n" if absent == f"{module}:{owner}." else "")


@pytest.fixture
def library(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(import_hooks, "_callbacks", {})
    monkeypatch.setattr(patching, "_watched", set())
    missing.warn_of_missing_name.cache_clear()
    yield tmp_path
    for name in [name for name in sys.modules if name.partition(".")[0] == "future"]:
        del sys.modules[name]


def list_removals():
    for target, patch in TARGETS:
        module, _, path = (target := rename(target)).partition(":")
        removals = [f"{module}:"] + [target] * (not path.endswith("__init__"))
        removals += [f"{module}:{path.partition('.')[0]}."] * ("." in path)
        yield from (pytest.param(target, patch, absent, id=absent) for absent in removals)


def import_target(target, absent):
    """Import as much of a target's module as exists."""
    module = target.partition(":")[0]
    import_module(module.rpartition(".")[0] if absent.endswith(":") else module)


@pytest.mark.parametrize("is_imported", [True, False], ids=["at setup", "at import"])
@pytest.mark.parametrize("target, patch, absent", list(list_removals()))
def test_each_name_class_and_module_of_the_table_may_vanish(
    library, caplog, target, patch, absent, is_imported
):
    patch = patch._replace(targets=target)
    write_release(library, [target], absent)
    steps = [partial(patch.install, print), partial(import_target, target, absent)]
    first, second = reversed(steps) if is_imported else steps
    first()
    if patch.dispensable:
        second()
        second()
        (message,) = caplog.messages
    else:
        for _ in range(2):  # a program that catches the error gets no further the next time
            with pytest.raises(UsageError) as raised:
                second()
        message = str(raised.value)
        assert not caplog.messages
    feature = patch.dispensable or patch.trigger.value
    for part in (feature, target.partition(":")[0], "future 99.1", "upgrade gradsum"):
        assert part in message


def test_only_patches_that_change_no_result_are_dispensable():
    dispensable = {patch for _, patch in TARGETS if patch.dispensable}
    assert dispensable == {patches.DDP_BEGIN_STEP, patches.GROUP_DEFAULT_DEVICE}


def test_a_package_that_imports_the_module_itself_is_refused_with_its_version(library):
    write_release(library, ["future.inner:Trainer.save"], "future.inner:Trainer.save")
    (library / "future" / "__init__.py").write_text("import future.inner\n__version__ = '99.1'\n")
    patches.TRAINER_SAVE_MODEL._replace(targets="future.inner:Trainer.save").install(print)
    for _ in range(2):
        with pytest.raises(UsageError, match=r"Trainer\.save, which future 99\.1 does not have"):
            import_module("future")


@pytest.mark.parametrize("file", ["future.py", "future/__init__.py"])
def test_a_script_with_the_name_of_a_library_is_not_refused(library, file):
    (library / file).parent.mkdir(exist_ok=True)
    (library / file).write_text("value = 7\n")
    patches.LIGHTNING_SAVE._replace(targets="future.inner:Trainer.save").install(print)
    assert import_module("future").value == 7


@pytest.mark.parametrize("change", [{"name": "x"}, {"function": "x"}, {"module": "torch.x"}])
def test_a_missing_local_variable_is_reported(change):
    assert list(stack.read_variables(stack.STEPPING_OPTIMIZER, stack.P2P_BATCH)) == []
    with pytest.raises(UsageError, match=r"needs the variable .* which torch \d"):
        list(stack.read_variables(stack.STEPPING_OPTIMIZER._replace(**change)))


def test_a_missing_attribute_of_an_instance_is_reported():
    with pytest.raises(UsageError, match=r"needs _gone, which torch \d"):
        missing.make_getter("_gone")(torch.nn.Module())


PROGRAM = """
import os, pytest, torch, _gradsum_autoload
from torch.distributed.checkpoint import state_dict as dcp, filesystem
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters())
del torch.amp.GradScaler._unscale_grads_, torch._C._swap_tensor_impl, torch._neg_view
del torch.nn.modules.batchnorm._NormBase, filesystem._StorageInfo
del torch.distributed.distributed_c10d._new_process_group_helper
vars(torch._C._dynamo.eval_frame).pop("_FrameAction", None)

import gradsum, gradsum.torch, gradsum.moe
from gradsum.worker.compat import tensors
from gradsum.errors import UsageError
def refused(text):
    return pytest.raises(UsageError, match=text + ".*which torch 2")

gradsum.init(world_size=1)
with refused("DistributedOptimizer` needs .*_unscale_grads_"):
    gradsum.DistributedOptimizer(optimizer, model.named_parameters())
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.ones_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5)
model(torch.ones(1)).backward()
model.weight.grad = gradsum.push_pull(model.weight.grad, name="grad")
optimizer.step()
assert model.weight.item() == 0.75
with refused("_swap_tensor_impl"):
    tensors.swap_contents()

del dcp._load_optim_state_dict
with refused("_load_optim_state_dict"), gradsum.LocalSGD(model, optimizer, 2):
    pass
with refused("_load_optim_state_dict"):  # with which a load begins
    optimizer.state_dict()

os.environ["GRADSUM_OVERRIDE_BACKEND"] = "1"
with refused("--override-backend"):
    _gradsum_autoload.register()
"""


def test_a_program_trains_although_torch_lacks_the_names_of_other_features():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stderr
