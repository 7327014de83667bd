"""Keeps the accelerator as the default device of a group to which gradsum has added Gloo.

torch loads meta tensors onto that device, and prefers the CPU if a group supports it. The group
must still list the CPU, for ``dcp.async_save`` and for collectives of objects.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.worker.compat import patches

_devices: Final[weakref.WeakKeyDictionary[Any, torch.device]] = weakref.WeakKeyDictionary()


def set_default_device(group: Any, device_type: str) -> None:
    """Set the default device of a process group, and of those that inherit its backend."""
    _devices[group] = torch.device(device_type)
    patches.GROUP_DEFAULT_DEVICE.install(_get_default_device)


def _get_default_device(original: Callable[..., Any], group: Any = None) -> Any:
    world = dist.group.WORLD
    asked = group or world
    if asked in _devices:
        return _devices[asked]
    try:
        inherits = world in _devices and dist.get_backend(asked) == dist.get_backend(world)
    except KeyError, ValueError:  # torch has not created this group
        inherits = False
    return _devices[world] if inherits else original(group)
