"""The private names of multiprocessing's fork server."""

from __future__ import annotations

from multiprocessing import forkserver
from typing import Any


def list_preloaded_modules() -> list[str]:
    """Return the names that the script has given to ``set_forkserver_preload``, or the default."""
    module: Any = forkserver
    return list(module._forkserver._preload_modules)
