"""Tells the coordinator when torchrun is about to restart healthy workers to admit a machine."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import suppress

import psutil

from gradsum import config
from gradsum.deploy.service.queries import query_coordinator
from gradsum.errors import GradsumError
from gradsum.proto.control import Restarting, Stopped
from gradsum.proto.transport.keys import keys_of


def announce_restarts(count_waiting: Callable[[], int]) -> Callable[[], int]:
    """Wrap a handler's ``num_nodes_waiting``. torchrun stops the workers once that is positive."""

    def count_and_announce() -> int:
        if (waiting := count_waiting()) > 0:
            with suppress(GradsumError, psutil.Error):  # the restart must not depend on it
                _announce()
        return waiting

    return count_and_announce


def _announce() -> None:
    settings = config.load({}, os.environ)  # as the workers do
    pids = tuple(child.pid for child in psutil.Process().children(recursive=True))
    message, keys = Restarting(1, socket.gethostname(), pids), keys_of(settings, "worker")
    query_coordinator(settings.coordinator or "", message, Stopped, settings.suspect, keys)
