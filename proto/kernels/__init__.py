"""Vectorized loops over payloads, from an optional C extension.

Callers read ``kernels.native`` on each use. If it is None, they compute the same bits with numpy.
The functions are documented in ``_native.pyi``.

Beside a thread that runs Python, each release of the GIL costs the I/O thread Python's switch
interval of 5 ms. So the core decides for a batch of frames, and the pump (pump.h) handles all of
them in one call. A separate network process would cost CPU tensors two more copies, and small sums
two more hops.

Payload threads (threads.h) run the jobs of such a call side by side. They also split one large
addition or copy, since a server often has only one sum in progress. Each number is still added in
the same order. The protocol's thread waits meanwhile. Payloads below 64 KiB stay on that thread, as
do lossy compression, checksums and dtypes without a C kernel.

Condensing uses bit planes (planes.h), which adapt to any precision, and need neither a table of
symbols nor a branch for each number. General compressors are several times slower, and save less on
sums. The kernels use AVX2, since whole jobs took more CPU time with AVX-512 on a Skylake Xeon. A
received payload stays condensed until it is expanded straight into its destination (payloads.h).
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
