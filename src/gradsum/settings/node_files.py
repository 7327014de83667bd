"""The files in the directory of the setting ``node``, which a launcher shares with its workers."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradsum.system.paths import is_memfd
from gradsum.system.private_directory import restore

CREATED: Final = "created"  # before the workers start; only missing if the directory was emptied
STORE: Final = "store"  # where the node's process group meets
ELASTIC: Final = "elastic"  # the workers are a node of an elastic job
EVICTED: Final = "evicted"  # the job continues without them
INTACT: Final = "intact"  # a named pipe, which the launcher closes when a worker has failed
TERMINATING: Final = "terminating"  # the grace period, written before the launcher sends SIGTERM
STRANDED: Final = "stranded"  # a worker's call of Gloo or NCCL has outlasted the job's failure
BUSY: Final = "busy-"  # and the pid of a failed job's worker that is not blocked, so it may save
WRONG_RESULT: Final = "wrong-result"  # a worker has had a StrictError, which no restart may hide
STOPPED_JOB: Final = "stopped"  # gradsum stop has ended the job, which must not start again
UNVERIFIED: Final = "unverified"  # that error only says that --verify could not finish

NOTES_VARIABLE: Final = "_GRADSUM_NODE_NOTES"
"""Names a memfd that lists the workers' markers too, since their directory may be emptied."""


def leave_marker(folder: Path, name: str) -> None:
    """Leave a marker for the launcher, even if its directory is full or has been removed."""
    if is_memfd(notes := Path(os.environ.get(NOTES_VARIABLE, ""))):
        with suppress(OSError), notes.open("ab") as file:
            file.write(bytes(folder / name) + b"\0")
    with suppress(OSError):
        restore(folder)
        (folder / name).touch()


FAILOVER_VARIABLE: Final = "_GRADSUM_FAILOVER"
"""Set for the workers and daemons of a launcher with --failover."""
