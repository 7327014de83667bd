"""A worker of a runner whose four ranks believe that they are on two machines with two devices."""

import os
import runpy
import types

MACHINE = int(os.environ["RANK"]) // 2


def stat(path, *args, _stat=os.stat, **options):
    if path == "/proc/self/ns/net":  # by which gradsum tells machines apart
        return types.SimpleNamespace(st_ino=MACHINE + 1)
    return _stat(path, *args, **options)


os.stat = stat
os.environ["CUDA_VISIBLE_DEVICES"] = ("0,1", "2,3")[MACHINE]
os.environ["LOCAL_WORLD_SIZE"] = "2"
runpy.run_module("tests.device.play", run_name="__main__")
