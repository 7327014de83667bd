"""With this folder on PYTHONPATH, all Python processes but gradsum's own have the simulated device.

At its exit, a process appends its faults to the file that SIM_FAULTS names. SIM_PLUGIN names a
module to import after the simulator.
"""

import atexit
import importlib
import os
import sys
import traceback


def report(faults):
    if faults and "SIM_FAULTS" in os.environ:
        with open(os.environ["SIM_FAULTS"], "a") as file:
            file.writelines(f"rank {os.environ.get('RANK')}: {text}\n" for text in faults)


if "gradsum" not in sys.orig_argv[1:4]:
    try:
        from tests.device import simulator
        from tests.device.simulator import nccl  # noqa: F401 (the device's collectives)

        if "SIM_PLUGIN" in os.environ:
            importlib.import_module(os.environ["SIM_PLUGIN"])
    except Exception:  # Python would continue without a device, and all tests would be skipped
        traceback.print_exc()
        os._exit(1)
    atexit.register(report, simulator.faults)
