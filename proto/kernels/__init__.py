"""Vectorized loops over payloads, from an optional C extension.

Callers read ``kernels.native`` on each use. If it is None, they compute the same bits with numpy.
The functions are documented in ``_native.pyi``.
"""

from __future__ import annotations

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
