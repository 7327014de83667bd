"""torch has the names that worker/compat uses, and plain programs keep torch's functions."""

import subprocess
import sys
from importlib import import_module

import pytest
import torch
from zmq.utils.garbage import gc as zmq_collector

from gradsum.errors import UsageError
from gradsum.worker.compat import patches, stack
from tests.support import PROCESS_LIMIT
from tests.worker.compat import targets


@pytest.mark.parametrize("target, patch", [t for t in targets.TARGETS if t[0].startswith("torch.")])
def test_the_target_exists(target, patch):
    targets.check_target(target, patch)


def test_the_functions_on_the_stack_exist():
    for variable in (each for each in vars(stack).values() if type(each) is stack.Variable):
        words = {*variable.function.split("."), variable.name} - {"<locals>"}
        assert words <= targets.read_words(variable.module), variable
    for module in (stack.POWERSGD, stack.CLIPPING):
        import_module(module)


FSDP = "distributed.fsdp._fully_shard"
SOURCES = {  # the modules of torch that define a file's names, besides its native classes
    "autograd": "distributed.tensor._api",
    "c10d": "distributed.distributed_c10d cuda",
    "dcp": "distributed.checkpoint.filesystem serialization",
    "ddp": "nn.parallel.distributed",
    "dispatch": "",
    "dynamo": "_dynamo.eval_frame _dynamo.compiled_autograd",
    "fsdp": f"{FSDP}._fsdp_state {FSDP}._fsdp_param distributed.fsdp._flat_param "
    "distributed.fsdp.fully_sharded_data_parallel distributed.fsdp._common_utils "
    f"distributed.fsdp._dynamo_utils {FSDP}._fully_shard distributed.device_mesh",
    "fsdp_reduce": f"{FSDP}._fsdp_collectives",
    "host_allocator": "cuda.graphs",
    "loss_graph": "",
    "modules": "nn.modules.module nn.modules.batchnorm _dynamo.eval_frame utils.data.dataloader",
    "optimizers": "optim.optimizer optim.lr_scheduler amp.grad_scaler "
    "distributed.checkpoint.state_dict",
    "overrides": "nn.modules.module",
    "profiler": "autograd.profiler",
    "streams": "cuda",
    "tensors": "_utils _ops nn.parameter overrides utils._python_dispatch",
}
EXEMPT = {"_hooks", "_foreach_"}  # parts of names
EXEMPT |= {"_tensors", "_write"}  # attributes of fsdp_reduce.py's own classes
EXEMPT |= {"_hp_mapping"}  # DeepSpeed's
if torch.__version__ < "2.16":
    EXEMPT |= {"_default_reduce_scatter_input_fn"}


@pytest.mark.parametrize("file", SOURCES)
def test_the_private_names_exist(file):
    native, c10d = torch._C, torch._C._distributed_c10d
    owners = [torch, torch.Tensor, torch.autograd.Variable, native, native._dynamo.eval_frame]
    owners += [c10d, c10d.ProcessGroup, c10d.Work, c10d.ProcessGroupGloo]
    owners += [c10d.ProcessGroupGloo._Options, native._functions.MeanBackward0]
    owners += [native._functions.NllLossBackward0, native._functions.MulBackward0]
    words = {*EXEMPT, *dir(torch.utils), *(name for owner in owners for name in dir(owner))}
    words |= targets.read_words(*(f"torch.{name}" for name in SOURCES[file].split()))
    assert targets.find_private_names(file) - words == set()


def test_every_file_with_private_names_is_checked():
    files = {file.stem for file in (targets.ROOT / "worker" / "compat").glob("*.py")}
    others = {"huggingface", "import_hooks", "missing", "patches", "patching", "stack"}
    others |= {"accelerate_launch"}  # tests/frameworks/test_accelerate_config.py runs all of it
    checked = {*SOURCES, "fork_server", "last_at_exit"}
    assert set(filter(targets.find_private_names, files - others)) == checked


def test_the_private_names_of_pyzmq_exist():
    own = {"_function", "_pid"}
    assert targets.find_private_names("last_at_exit") - own <= set(dir(zmq_collector))


def test_the_names_of_multiprocessing_exist():
    for patch in patches.START_PROCESS, patches.CONNECT_TO_FORK_SERVER:
        for target in patch.targets.split():
            targets.check_target(target, patch)
    words = targets.read_words("multiprocessing.forkserver")
    assert targets.find_private_names("fork_server") <= words


def test_the_manual_is_current():
    assert targets.PAGE.read_text("utf-8") == targets.render_page(), "run targets.py"


PLAIN = """
import sys, torch, gradsum
from gradsum.worker.compat import stack
optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=1)
spaces = [m for name, m in list(sys.modules.items()) if name.split(".")[0] == "torch"]
spaces += {id(c): c for m in spaces for c in vars(m).values() if type(c) is type}.values()
before = [dict(vars(space)) for space in spaces]
stack._walk = None
gradsum.init(world_size=1)
gradsum.push_pull(torch.ones(1), name="x")
optimizer.load_state_dict(optimizer.state_dict())
for space, old in zip(spaces, before):
    changed = [k for k, v in old.items() if callable(v) and vars(space)[k] is not v]
    print(*(f"{space.__name__}.{key}" for key in changed))
"""


def test_a_program_with_only_push_pull_has_two_patches_and_no_stack_search():
    done = subprocess.run(
        [sys.executable, "-c", PLAIN], capture_output=True, text=True, timeout=PROCESS_LIMIT
    )
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.split()) == ["Optimizer.load_state_dict", "Optimizer.state_dict"]


def test_a_renamed_target_is_found_by_whichever_name_exists():
    patch = patches.STAGE_UNSCALE._replace(targets="torch.amp:GradScaler.renamed|unscale_")
    assert patch.name == "unscale_"


def test_only_a_target_of_later_releases_may_be_missing(caplog):
    patch = patches.Patch("torch:moved_away", patches.On.SPLIT, "a test")
    patch._replace(since="99.0").install(print)
    assert not caplog.messages
    with pytest.raises(UsageError, match=r"a split model needs torch\.moved_away"):
        patch._replace(since="2.0").install(print)
    assert not hasattr(torch, "moved_away")


def test_the_number_of_patches_is_capped():
    assert len(targets.PATCHES) <= 65, "use a public hook, or remove another patch"
