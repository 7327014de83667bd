"""The files in the directory of the setting ``node``, which a launcher shares with its workers."""

from typing import Final

STORE: Final = "store"  # where the node's process group meets
ELASTIC: Final = "elastic"  # the workers are a node of an elastic job
EVICTED: Final = "evicted"  # the job continues without them
INTACT: Final = "intact"  # a named pipe, which the launcher closes when a worker has failed
TERMINATING: Final = "terminating"  # the grace period, written before the launcher sends SIGTERM

NOTES_VARIABLE: Final = "_GRADSUM_NODE_NOTES"
"""Names a memfd that lists the workers' markers too, since their directory may be emptied."""
