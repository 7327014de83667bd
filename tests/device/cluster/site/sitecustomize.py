"""Makes a process believe that it is on the machine SIM_MACHINE, by its network namespace."""

import os
import sys
import types

FORKED = ("tests.device.cluster.rank", "gradsum run", "gradsum coordinator", "gradsum server")


def stat(path, *args, _stat=os.stat, **options):
    if path == "/proc/self/ns/net":
        return types.SimpleNamespace(st_ino=int(os.environ["SIM_MACHINE"]) + 1)
    return _stat(path, *args, **options)


os.stat = stat
if "SIM_SERVERS" in os.environ and any(each in " ".join(sys.orig_argv[1:5]) for each in FORKED):
    from tests.device.warm import run_in_fork

    run_in_fork()
