"""A second fork server of ``multiprocessing``, beside the one that the script's processes use."""

from __future__ import annotations

import functools
from multiprocessing import forkserver


@functools.cache
def get_own_fork_server(pid: int) -> forkserver.ForkServer:
    """Return the server of the process ``pid``, which preloads what the script has chosen."""
    server = forkserver.ForkServer()
    for name, value in vars(forkserver._forkserver).items():
        if name.startswith("_preload"):
            setattr(server, name, value)
    return server
