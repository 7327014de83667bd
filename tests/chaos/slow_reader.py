"""A worker that stops reading while it is owed a large sum, for tests and benchmarks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import numpy as np

from gradsum.proto.transport.poller import Mode, Poller
from tests.e2e.plain_worker import Plain, Push
from tests.support.polling import until

MIB = 1 << 20


@contextmanager
def deaf(plain: Plain) -> Iterator[None]:
    """Stop reading the data connections. If the server resets them (C2), open no new ones."""
    (connection,) = plain.connections

    def poll_with(poller: Poller, now: float) -> None:
        for pipe in connection._data.pipes:
            pipe._poller.unregister(pipe.socket)
            pipe._poller = poller
            poller.register(pipe.socket, monitor=pipe._monitor, mode=Mode.ORDERED | Mode.FRAMES)

    connection.expire = lambda now: setattr(connection, "due", now + 0.1)
    with closing(Poller()) as unused:
        plain.call_in_io_thread(partial(poll_with, unused))
        try:
            yield
        finally:
            plain.call_in_io_thread(partial(poll_with, plain.session.io_thread._poller))
            del connection.expire


def push_large(plain: Plain, name: str, **policy: Any) -> Push:
    """Push 16 MiB, and wait until they are sent: a deaf worker misses the credit on data frames.

    They are integers, which condensing does not shrink.
    """
    counters = plain.session.io_thread.core.counters
    wanted = counters["pushed_plain"] + 16 * MIB
    push = plain.push(name, np.full(4 * MIB, 4**plain.session.rank, np.int32), **policy)
    until(lambda: counters["pushed_plain"] >= wanted, 20.0, "the push is sent")
    return push
