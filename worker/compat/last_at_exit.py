"""Runs a function after all exit handlers, including those that were registered earlier.

``atexit`` calls its handlers in reverse order, and releases them only when the last has returned.
The interpreter and its threads are still intact then, so the function runs in a destructor.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable

from zmq.utils.garbage import gc as zmq_collector


class _Last:
    """An exit handler that does its work when it is released."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._pid = os.getpid()

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        if os.getpid() != self._pid:  # a forked child
            return
        try:
            self._function()
        finally:
            zmq_collector._atexit()


def run_last_at_exit(function: Callable[[], None]) -> None:
    """Call ``function`` after all exit handlers. ZeroMQ's sockets keep working until then."""
    atexit.unregister(zmq_collector._atexit)  # zero-copy sends need the thread that it stops
    atexit.register(_Last(function))
