"""The limit of open files, of which each connection needs one.

At the limit ZeroMQ silently accepts no further connection, and its thread spins. So daemons raise
their limit as far as they may, and warn if a job needs more.
"""

from __future__ import annotations

import os
import resource
from contextlib import suppress
from typing import Final

OTHERS: Final = 50  # files of a daemon besides its workers' connections
REMEDY: Final = "raise the hard limit (ulimit -Hn, LimitNOFILE= of systemd)"


def wanted(workers: int) -> int:
    """Return the file descriptors that a daemon needs to give each worker two connections."""
    return 2 * workers + OTHERS


def allowed() -> int:
    """Return the hard limit on open file descriptors."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return 1 << 30 if hard == resource.RLIM_INFINITY else hard


def data_connections(workers: int) -> int:
    """Return how many data connections per worker fit within a server's open-file limit.

    Half of the file descriptors are reserved for connections that are being replaced.
    """
    return max((allowed() - OTHERS) // (2 * workers) - 1, 1)


def outgoing_connections() -> int:
    """Return how many connections, counted as by ``reserve``, fit in half of the hard limit."""
    return allowed() // 8


def reserve(connections: int) -> None:
    """Increase the soft open-file limit to the hard limit if ``connections`` would use over half.

    Each connection is counted as four file descriptors.
    """
    if 8 * connections > resource.getrlimit(resource.RLIMIT_NOFILE)[0]:
        raise_soft_limit()


def make_room(files: int) -> int:
    """Raise the soft limit if ``files`` more descriptors would fill over half of it.

    Return how many this process would then have open.
    """
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        needed = len(os.listdir("/proc/self/fd")) + files
    except OSError:  # not even one is left, or /proc is missing
        needed = soft
    if 2 * needed > soft:
        raise_soft_limit()
    return needed


def raise_soft_limit() -> None:
    """Raise this process's soft limit on open files to the hard limit."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with suppress(OSError, ValueError):  # the system-wide limit may be lower
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def limit_warning(workers: int) -> str:
    """Return a warning if the open-file limit is too low for this many workers, otherwise ""."""
    if wanted(workers) <= allowed():
        return ""
    return (
        f"{workers} workers need {wanted(workers)} open files, and {allowed()} are allowed: some "
        f"cannot connect; {REMEDY}"
    )
