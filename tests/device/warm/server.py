"""The server of tests/support/warm with the simulated device. Arguments: SOCKET MODULE..."""

import gc
import os
import runpy
import sys
from importlib import import_module

from tests.support import warm
from tests.support.warm.process import finish

# Not gradsum.torch, which would register the backend before a rank's variables are known.
MODULES = (
    "tests.device.simulator.nccl",
    "torch._dynamo",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.run",
    "numpy.random",
    "gradsum.deploy.torchrun.run",
    "gradsum.worker.data_parallel.backend.override",
    "gradsum.worker.data_parallel.ddp.ddp_hook",
    "gradsum.worker.data_parallel.ddp.fsdp_hook",
)


def serve(modules):
    """Import ``modules`` and wait for requests. Returns in each fork, with its command."""
    gc.disable()
    for name in modules:
        import_module(name)
    sys.path.insert(0, str(warm.FOLDER))
    words = []
    import_module("process").finish = words.extend  # it would skip the interpreter's shutdown
    runpy.run_path(str(warm.FOLDER / "server.py"), run_name="__main__")
    return words


def repeat_start(words):
    """Do the parts of a process's start that depend on its variables, or on chance."""
    import numpy as np
    import torch

    import _gradsum_autoload
    from tests.device import simulator

    # A context is reported only when it is created, so one from an import would hide a fault.
    assert not any(map(simulator.lib.sim_has_context, range(simulator.MAX_DEVICES)))
    assert not hasattr(torch.distributed.Backend, "GRADSUM")
    assert os.environ.get("SIM_DEVICE", "cuda") == simulator.NAME
    simulator.configure_devices()
    torch.default_generator.seed()
    np.random.seed()
    _gradsum_autoload.register()
    sys.orig_argv = [sys.executable, *words]
    sys.modules.pop("sitecustomize", None)
    import_module("sitecustomize")


def run_command(words):
    """Run a module or a script as the interpreter would, and return its globals."""
    if words[0] == "-m":
        sys.argv = words[1:]
        sys.path.insert(0, os.getcwd())
        return runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    sys.argv = words
    sys.path.insert(0, os.path.dirname(os.path.abspath(words[0])))
    return runpy.run_path(words[0], run_name="__main__")


if __name__ == "__main__":
    command = serve([*MODULES, *sys.argv[2:]])
    repeat_start(command)
    if command[:2] == ["-m", "gradsum"]:  # launchers and daemons have no device to shut down
        finish(command)
    kept_until_exit = run_command(command)
