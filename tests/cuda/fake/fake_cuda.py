"""Installs the fake's kernels. torch calls ``load`` at the end of its import, as an entry point."""

import ctypes
import functools
import warnings
from pathlib import Path


@functools.cache
def load():
    """Return the library of Python kernels, which stay registered while the cache holds it."""
    import fake_norms
    import torch

    ctypes.CDLL(str(Path(__file__).with_name("fake_kernels.so"))).replace_kernels()
    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings(action="ignore"):  # torch warns about overridden kernels
        for kernel in fake_norms.KERNELS:
            library.impl(kernel.__name__, kernel, "CUDA")
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
    return library
