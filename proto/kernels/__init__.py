"""Vectorized loops over payloads, from an optional C extension.

Callers read ``kernels.native`` on each use. If it is None, they compute the same bits with numpy.
The functions are documented in ``_native.pyi``.
"""

from __future__ import annotations

import platform
import sysconfig
from typing import Final

FLOAT32: Final = 0
TYPES: Final = {"float32": FLOAT32, "bfloat16": 1, "float16": 2}
"""The dtype codes that the C kernels accept."""

unavailable = ""
"""The reason why the C extension could not be loaded, or ""."""

try:
    import gradsum.proto.kernels._native as _extension
except ModuleNotFoundError:
    unavailable = "the C extension was not built"
except ImportError as error:
    unavailable = str(error)

native = None if unavailable else _extension


def find_remedy() -> str:
    """Return what to do if the C extension is unavailable."""
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return "use a Python that is not free-threaded"
    if "AVX2" in unavailable or platform.machine() not in ("x86_64", "aarch64"):
        return "use aarch64, or x86-64 with AVX2; give a virtual machine its host's CPU model"
    return "install a C compiler and Python's headers, then reinstall gradsum with --no-cache-dir"
