"""Makes a process believe that it is on the machine SIM_MACHINE, by its network namespace."""

import os
import types


def stat(path, *args, _stat=os.stat, **options):
    if path == "/proc/self/ns/net":
        return types.SimpleNamespace(st_ino=int(os.environ["SIM_MACHINE"]) + 1)
    return _stat(path, *args, **options)


os.stat = stat
