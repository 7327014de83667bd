"""Torch's cache of pinned host memory."""

from __future__ import annotations

from collections.abc import Callable

import torch


def find_cache_emptier(device_type: str) -> Callable[[], None] | None:
    """Return the function that frees cached pinned memory, or None if this torch has none.

    Devices of other vendors need not have such a cache, and torch does not check that.
    """
    if device_type == "cuda":  # older than the public function
        return getattr(torch._C, "_host_emptyCache", None)  # noqa: TID251
    if device_type == "xpu":
        return getattr(getattr(torch, "accelerator", None), "empty_host_cache", None)
    return None
