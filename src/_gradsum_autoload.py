"""Registers the torch.distributed backend "gradsum" when torch loads its entry points.

This runs in every ``import torch``, and an error here would fail that import. So it is outside of
the package ``gradsum``, which a file or directory of that name can shadow, and imports the package
only when a process group is created.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any


class _Plugins(dict[str, Any]):
    """A replacement for torch's table of third-party backends that hides gradsum from ``keys``.

    If the table has any keys, torch sets no default backend for a string such as "cpu:gloo".
    Installing gradsum must not change programs that rely on that default.
    """

    def keys(self) -> Any:
        return {name: None for name in self if name != "GRADSUM"}.keys()


def _create_group(options: Any, pg_options: Any) -> Any:
    return import_module("gradsum.torch")._create_group(options, pg_options)


def register() -> None:
    """Register the gradsum backend with torch.distributed, if that is available. Never raises."""
    try:
        dist = import_module("torch.distributed")
        if not dist.is_available() or hasattr(dist.Backend, "GRADSUM"):
            return
        backend = dist.Backend
        if type(getattr(backend, "_plugins", None)) is dict:
            backend._plugins = _Plugins(backend._plugins)
        backend.register_backend(
            "gradsum", _create_group, extended_api=True, devices=["cpu", "cuda"]
        )
    except Exception as error:
        # Not warnings.warn(), which raises under -W error.
        import_module("logging").getLogger("gradsum").warning(
            "could not register the backend gradsum with torch.distributed: %r", error
        )
