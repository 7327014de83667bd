"""A second fork server of ``multiprocessing``, beside the one that the script's processes use."""

from __future__ import annotations

import functools
from multiprocessing import forkserver
from typing import Any


@functools.cache
def get_own_fork_server(pid: int) -> forkserver.ForkServer:
    """Return the server of the process ``pid``, which preloads what the script has chosen."""
    shared: Any = forkserver._forkserver
    server = forkserver.ForkServer()
    server.set_forkserver_preload(shared._preload_modules)
    return server
