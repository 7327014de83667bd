"""A release that lacks a patched or private name costs only the feature that needs it."""

import subprocess
import sys
from importlib import import_module

import pytest
import torch

from gradsum.errors import UsageError
from gradsum.worker.compat import import_hooks, missing, patching, stack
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
    for name, value in {"_watched": set(), "triggered": set(), "needs": {**patching.needs}}.items():
        monkeypatch.setattr(patching, name, value)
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


@pytest.mark.parametrize("target, patch, absent", list(list_removals()))
def test_each_name_class_and_module_of_the_table_may_vanish(library, caplog, target, patch, absent):
    need = patch.need
    need = need._replace(refused=need.refused and "future:Public.use", applies=lambda _: True)
    need.add_patches(patch := patch._replace(targets=target, before=""))
    write_release(library, [target, "future:Public.use|other"], absent)
    module = target.partition(":")[0]
    with (library / "future" / "__init__.py").open("r+") as file:  # before it defines Public
        text = file.read()
        file.seek(0)
        file.write(f"import {module.rpartition('.')[0] if absent[-1] == ':' else module}\n{text}")
    if not need.is_essential:
        patch.install(print)
    public = import_module("future").Public()
    assert public.other() == 7
    if need.is_essential or need.refused:
        with pytest.raises(UsageError) as raised:
            patch.install(print) if need.is_essential else public.use()
        message = str(raised.value)
        assert not caplog.messages
    else:
        patch.install(print)
        (message,) = caplog.messages
    for part in (need.feature, module, "future 99.1", "upgrade gradsum"):
        assert part in message


def test_a_class_that_has_moved_behind_a_lazy_module_refuses_once_it_is_imported(library):
    write_release(library, ["future.new:Trainer.train"], "")
    import_module("future")._class_to_module = {"Trainer": "new"}
    patch = TARGETS[0][1]._replace(targets="future.old:Trainer.save")
    patching.Need("saving", "future:Trainer.train").add_patches(patch)
    patch.when_imported(print)
    assert "future.new" not in sys.modules
    with pytest.raises(UsageError, match=r"saving needs future\.old"):
        import_module("future.new").Trainer().train()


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
for name in ("_get_optim_state_dict", "_load_optim_state_dict"):  # rename them
    vars(dcp)["new" + name] = vars(dcp).pop(name)
    for call in (dcp.get_optimizer_state_dict, dcp.set_optimizer_state_dict):
        names = tuple("new" + n if n == name else n for n in call.__code__.co_names)
        call.__code__ = call.__code__.replace(co_names=names)
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.ones_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5)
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
optimizer = gradsum.DistributedOptimizer(optimizer, model.named_parameters())
torch.amp.GradScaler("cpu", enabled=False).scale(model(torch.ones(1))).backward()
optimizer.step()
assert model.weight.item() == 0.75
with refused("GradScaler with DistributedOptimizer"):
    torch.amp.GradScaler("cpu").scale(torch.ones(1))
with refused("_swap_tensor_impl"):
    tensors.swap_contents()

optimizer.zero_grad()  # or torch 2.4 does not create the state
plain = torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5)
dcp.set_optimizer_state_dict(model, plain, state := dcp.get_optimizer_state_dict(model, plain))
with refused("_load_optim_state_dict"):
    dcp.set_optimizer_state_dict(model, plain, state | {"gradsum": {}})
model = torch.nn.Linear(1, 1)
plain = torch.optim.SGD(model.parameters())
with gradsum.LocalSGD(model, plain, 2), refused("_get_optim_state_dict"):
    dcp.get_optimizer_state_dict(model, plain)

os.environ["GRADSUM_OVERRIDE_BACKEND"] = "1"
_gradsum_autoload._override_backends(torch.distributed)
with refused("--override-backend"):
    torch.distributed.init_process_group("gloo")
"""


def test_a_program_trains_although_torch_lacks_the_names_of_other_features():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stderr
