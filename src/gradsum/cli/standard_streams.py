"""Errors of a command on stderr, and what to do if its output cannot be written.

Readers such as ``head`` close a pipe when they have seen enough. That is no error of the command,
and Python must not report it either when it flushes the streams at exit.
"""

from __future__ import annotations

import errno
import os
import select
import sys

from gradsum.cli.exit_codes import NOBODY_READS
from gradsum.deploy.terminal_text import LINE_END, coloured, paint, printable


def complain(what: object) -> None:
    """Print an error. If nobody reads it, the exit code tells."""
    name = paint("gradsum:", "red", colour=coloured(sys.stderr))
    try:
        print(f"{name} {printable(what, keep=LINE_END)}", file=sys.stderr, flush=True)
    except OSError:
        _discard(2)


def lost_output(error: OSError) -> int | None:
    """The exit code if the error says that stdout is closed or its disk is full; None if it is
    about something else."""
    if isinstance(error, BrokenPipeError) and _reader_gone():
        _discard(1)
        return NOBODY_READS
    if error.errno == errno.ENOSPC and error.filename is None:
        _discard(1)
        complain(f"cannot write the output: {error.strerror}")
        return 1
    return None


def _discard(number: int) -> None:
    """Send the rest of stdout (1) or stderr (2) nowhere."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), number)


def _reader_gone() -> bool:
    """Whether nobody reads stdout any more."""
    stdout = select.poll()
    stdout.register(1, 0)  # errors are reported unasked
    return any(event & (select.POLLERR | select.POLLHUP) for _, event in stdout.poll(0))
