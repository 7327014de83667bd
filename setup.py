"""Declares the packages and the optional C extension. All other metadata is in pyproject.toml."""

import sysconfig
from glob import glob

from setuptools import Extension, find_packages, setup

# An sdist lacks the links in src/gradsum, so their targets are searched too.
OUTSIDE = find_packages(include="deploy* examples* proto* scheduler* server* worker*".split())
PACKAGES = sorted({*find_packages("src"), *(f"gradsum.{name}" for name in OUTSIDE)})

KERNELS = Extension(
    "gradsum.proto.kernels._native",
    sources=["proto/kernels/module.c"],
    depends=sorted(glob("proto/kernels/*.h")),
    extra_compile_args=["-O3", "-g0", "-ffp-contract=off", "-pthread"],
    extra_link_args=["-pthread"],
    py_limited_api=True,
    optional=True,  # if it does not compile, gradsum uses numpy and warns
)

if sysconfig.get_config_var("Py_GIL_DISABLED"):  # free-threaded Python has no limited API
    setup(packages=PACKAGES)
else:
    setup(
        packages=PACKAGES,
        ext_modules=[KERNELS],
        options={"bdist_wheel": {"py_limited_api": "cp314"}},
    )
