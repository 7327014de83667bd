"""Declares the optional C extension. All other metadata is in pyproject.toml."""

from glob import glob

from setuptools import Extension, setup

setup(
    ext_modules=[
        Extension(
            "gradsum.proto.kernels._native",
            sources=["proto/kernels/module.c"],
            depends=sorted(glob("proto/kernels/*.h")),
            extra_compile_args=["-O3", "-g0", "-ffp-contract=off"],
            py_limited_api=True,
            optional=True,  # if it does not compile, gradsum uses numpy
        )
    ],
    options={"bdist_wheel": {"py_limited_api": "cp311"}},
)
