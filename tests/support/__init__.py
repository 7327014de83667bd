"""What tests of all directories share. Importing the package itself loads nothing heavy."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

PROCESS_LIMIT = 280.0
"""Seconds for a short program on a busy machine. One that waits out ``start_timeout`` fails."""

_RANK_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK")
_PREFIXES = (
    "GRADSUM_",
    "SLURM_",
    "TORCHELASTIC_",
    "JOB_COMPLETION_INDEX",
    "OMPI_",
    "PMI",
    "MPI_LOCAL",
    "HOROVOD_",
    "BYTEPS_",
    "DMLC_",
)


def clean_environment() -> dict[str, str]:
    """Return this process's environment without the variables of gradsum and of launchers.

    TEST_PAYLOAD_THREADS gives all jobs payload threads, as on a machine with many cores.
    """
    threads = os.environ.get("TEST_PAYLOAD_THREADS")
    added = {"GRADSUM_PAYLOAD_THREADS": threads} if threads else {}
    added["_GRADSUM_OFFERED_SHARDS"] = "1"  # so that a test has the same servers on any machine
    return added | {
        name: value
        for name, value in os.environ.items()
        if name not in _RANK_VARIABLES and not name.startswith(_PREFIXES)
    }
