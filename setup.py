"""Declares the optional C extension. All other metadata is in pyproject.toml."""

import sysconfig
from glob import glob

from setuptools import Extension, setup

KERNELS = Extension(
    "gradsum.proto.kernels._native",
    sources=["proto/kernels/module.c"],
    depends=sorted(glob("proto/kernels/*.h")),
    extra_compile_args=["-O3", "-g0", "-ffp-contract=off"],
    py_limited_api=True,
    optional=True,  # if it does not compile, gradsum uses numpy and warns
)

if sysconfig.get_config_var("Py_GIL_DISABLED"):  # free-threaded Python has no limited API
    setup()
else:
    setup(ext_modules=[KERNELS], options={"bdist_wheel": {"py_limited_api": "cp311"}})
