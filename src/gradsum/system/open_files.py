"""The limit of open files, of which each connection needs one.

At the limit ZeroMQ silently accepts no further connection, and its thread spins. So daemons raise
their limit as far as they may, and warn if a job needs more.
"""

from __future__ import annotations

import resource
from contextlib import suppress
from typing import Final

OTHERS: Final = 50  # files of a daemon besides its workers' connections


def wanted(workers: int) -> int:
    """Files that a daemon needs for this many workers, with at least two connections each."""
    return 2 * workers + OTHERS


def allowed() -> int:
    """Files that a daemon may have open: the hard limit."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return 1 << 30 if hard == resource.RLIM_INFINITY else hard


def data_connections(workers: int) -> int:
    """Return how many data connections a server can grant each worker. It leaves half of the files
    for connections that are being replaced."""
    return max((allowed() - OTHERS) // (2 * workers) - 1, 1)


def reserve(connections: int) -> None:
    """Raise the soft limit if so many outgoing connections, at four files each, use half of it."""
    if 8 * connections > resource.getrlimit(resource.RLIMIT_NOFILE)[0]:
        take_all()


def take_all() -> None:
    """Raise the soft limit of this process to the hard one."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with suppress(OSError, ValueError):  # the system-wide limit may be lower
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def lacking(workers: int) -> str:
    """A warning if a daemon cannot serve this many workers; "" if it can."""
    if wanted(workers) <= allowed():
        return ""
    return (
        f"{workers} workers need {wanted(workers)} open files, and {allowed()} are allowed: some "
        "cannot connect; raise the hard limit (ulimit -Hn, LimitNOFILE= of systemd)"
    )
