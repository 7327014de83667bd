"""Lets rank 0 open torch's store if a script under ``gradsum run`` has chosen a port of its own.

torchrun tells all ranks that it runs their store, so none of them would listen on that port.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlparse

from _gradsum_autoload import STORE_PORT_VARIABLE

_USES_AGENT: Final = "TORCHELASTIC_USE_AGENT_STORE"


def needs_own_store(url: str) -> bool:
    """Return whether an ``init_method`` names another port than torchrun's, which is still free."""
    if os.environ.get(_USES_AGENT) != "True" or STORE_PORT_VARIABLE not in os.environ:
        return False
    try:
        parts = urlparse(url)
        port = int(os.environ["MASTER_PORT"]) if parts.scheme == "env" else parts.port
        if port is None or str(port) == os.environ[STORE_PORT_VARIABLE]:
            return False
        with socket.socket() as probe:  # it does not listen, so it is not in the way of rank 0
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("", port))
    except KeyError, ValueError, OverflowError:  # torch reports an invalid port
        return False
    except OSError:  # rank 0, the script or a nested torchrun has opened the store
        return False
    return True


def open_own_store(stores: Iterator[Any]) -> Iterator[Any]:
    """Yield the results of a rendezvous as if torchrun had no store."""
    os.environ[_USES_AGENT] = "False"
    try:
        first = next(stores)
    finally:
        os.environ[_USES_AGENT] = "True"
    yield first
    yield from stores
