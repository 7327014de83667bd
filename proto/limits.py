"""Limits that both ends of a connection share. A message beyond one of them is refused."""

from __future__ import annotations

from typing import Final

PROTOCOL: Final = 6
"""Version of the wire protocol. A message of another version is refused, with both versions
named."""

UPGRADE: Final = (
    "install the same release of gradsum on the coordinator, all servers and all workers, and "
    "restart them together"
)

MAX_HEADER: Final = 1024  # bytes of a data header
MAX_CONTROL: Final = 1 << 20  # bytes of a control message
MAX_SLICE: Final = 64 << 20  # bytes of one slice's payload

MAX_NAME: Final = 256  # bytes of a tensor name in UTF-8
MAX_DIMS: Final = 16  # dimensions of a tensor
MAX_PACKED: Final = 4096  # tensors in one packed buffer: their mask must fit a data header

MAX_INT: Final = (1 << 63) - 1  # any number on the wire
MAX_RANKS: Final = 65_536  # workers or servers of a job; integer sums have room for this many
MAX_GATHER: Final = 64 << 10  # bytes of a rank's value in a gather
MAX_TIMEOUT: Final = 100_000_000  # seconds of a script's timeout; clocks overflow on much more
MAX_WAIT_NAME: Final = 80  # characters of the tensor's name in a heartbeat's longest wait
MAX_WAIT_RANKS: Final = 16  # missing ranks that it lists
MAX_IN_FLIGHT: Final = 1024  # unacknowledged data frames from one process to another
MAX_CONNECTIONS: Final = 16  # data connections between a worker and a server
WORKER_FLOWS: Final = 4  # data connections that a worker can fill if each is limited to 5 Gbit/s
MAX_LISTED: Final = 16  # machines of --failover
MAX_LISTED_TEXT: Final = 300  # characters of one of their addresses
NO_PLACE: Final = MAX_LISTED + 1  # in their election, for a machine that cannot host
MAX_ORIGINS: Final = 16  # checkpoints from which the stages of one run have begun
