"""Messages between workers and table servers, and the layout of a hosted table. No I/O.

A table has ``SHARDS`` shards of equal size, whatever the number of servers. Messages address a row
by its *position*: its index in the concatenation of all shards. A *round* combines one gradient
from every rank, and a table's *version* is the number of rounds that it has completed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradsum.errors import ProtocolError
from gradsum.proto.codec import Codec
from gradsum.proto.handshake import Endpoint, Permit, Terms
from gradsum.proto.limits import MAX_SLICE
from gradsum.proto.parcels import Parcels
from gradsum.proto.sealing import Message

SHARDS: Final = 256
MAX_ROWS: Final = 1 << 40
MAX_DIM: Final = 1 << 16
MESSAGE_BYTES: Final = 4 << 20
"""The most bytes of rows in one message, unless a single row is larger."""

DTYPES: Final = ("float32", "float64")
FIELDS: Final = {
    "sgd": ("weight",),
    "adagrad": ("weight", "sum"),
    "sparse_adam": ("weight", "exp_avg", "exp_avg_sq"),
}
"""The arrays of a table for each optimizer, named as in torch.optim."""

type Positions = NDArray[np.int64]
type Values = NDArray[Any]
type Body = memoryview | None


class TableSpec(NamedTuple):
    """What a server needs to create and update a table. ``padding_idx`` is -1 for none."""

    name: str
    rows: int
    dim: int
    dtype: str = "float32"
    optimizer: str = "sgd"
    eps: float = 0.0
    betas: tuple[float, float] = (0.9, 0.999)
    initial_accumulator_value: float = 0.0
    std: float = 1.0
    seed: int = 0
    padding_idx: int = -1

    @property
    def fields(self) -> tuple[str, ...]:
        """The names of the weight and of the optimizer's state."""
        return FIELDS[self.optimizer]

    @property
    def shard_rows(self) -> int:
        """The number of positions in a shard."""
        return -(-self.rows // SHARDS)

    @property
    def row_bytes(self) -> int:
        """The size of one row of one field."""
        return self.dim * np.dtype(self.dtype).itemsize

    @property
    def shard_bytes(self) -> int:
        """A server's memory for one shard: all fields, and the version of each row."""
        return self.shard_rows * (len(self.fields) * self.row_bytes + 4)

    @property
    def message_rows(self) -> int:
        """The most rows in one message."""
        return max(MESSAGE_BYTES // (self.row_bytes + 8), 1)

    def locate(self, ids: Positions) -> Positions:
        """Return the positions of rows.

        Each run of ``SHARDS`` ids is dealt to the shards from a hashed start, so that neither
        frequency-sorted nor strided ids accumulate on one server.
        """
        index = ids // SHARDS
        start = (index.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)) >> np.uint64(56)
        positions: Positions = (ids + start.astype(np.int64)) % SHARDS * self.shard_rows + index
        return positions


def pack_rows(positions: Positions, values: Values, index: NDArray[np.intp]) -> memoryview:
    """Return a body with the entries ``index`` of ``positions``, followed by their rows."""
    count, width = len(index), values.shape[1]
    body = np.empty(count * (8 + width * values.itemsize), np.uint8)
    positions.take(index, out=body[: 8 * count].view(np.int64), mode="clip")
    rows = body[8 * count :].view(values.dtype).reshape(count, width)
    values.take(index, axis=0, out=rows, mode="clip")  # the default mode makes another copy
    return body.data


def unpack_rows(spec: TableSpec, body: Body) -> tuple[Positions, Values]:
    """Invert ``pack_rows``, without copying."""
    data = b"" if body is None else body
    count, rest = divmod(len(data), 8 + spec.row_bytes)
    if rest:
        raise ProtocolError(f"{len(data)} bytes are not whole rows of table {spec.name!r}")
    values = np.frombuffer(data, spec.dtype, offset=8 * count).reshape(count, spec.dim)
    return np.frombuffer(data, np.int64, count), values


def as_body(array: NDArray[Any]) -> memoryview:
    """Return the bytes of a contiguous array."""
    return array.reshape(-1).view(np.uint8).data


# -- the control connection --------------------------------------------------------------------


class Connect(NamedTuple):
    """Asks for a data connection, with the protection that the worker requires."""

    protocol: int
    terms: Terms


class Granted(NamedTuple):
    """The reply to Connect: the permit for one data connection (C3)."""

    server: str
    port: int
    permit: Permit


class Ping(NamedTuple):
    """Tests whether the server is alive."""


class Pong(NamedTuple):
    """The reply to Ping, with some of the ranks that the open round waits for."""

    missing: tuple[int, ...]


# -- the data connection, which belongs to one rank and one table ------------------------------


class Open(NamedTuple):
    """Creates the table ``key`` at ``version`` unless it exists, and adds shards to it.

    Without ``initialize``, the workers fill the new shards with Store.
    """

    req: int
    key: str
    job: str
    spec: TableSpec
    rank: int
    size: int
    version: int
    shards: tuple[int, ...]
    initialize: bool


class Drop(NamedTuple):
    """Frees shards that have moved to other servers."""

    req: int
    shards: tuple[int, ...]


class Fetch(NamedTuple):
    """Reads the positions in the body, once the table has reached ``version``.

    The reply's body has their rows. If ``since`` is not negative, it has only those that changed
    after that version, each with its index in the request.
    """

    req: int
    version: int
    field: str
    since: int


class Store(NamedTuple):
    """Overwrites the rows in the body."""

    req: int
    field: str


class Push(NamedTuple):
    """Adds the rows in the body to this rank's gradient for the open round. It has no reply."""

    req: int


class Reduce(NamedTuple):
    """Completes this rank's part of round ``version``. All ranks get Reduced once all have sent it.

    Attributes:
        order: 0 for an optimizer step, or the order of the norm to compute instead.
        lr: The step size, including Adam's bias correction.
        scale: The factor by which the sum of the gradients is multiplied.
        keep: Whether this rank's gradient is the one that it pushed for the preceding norm.
        present: Whether this rank has a gradient, even an empty one.
        skipped: The number of steps that GradScaler has skipped on this rank.
        reshard: Whether this rank wants the placement revised after this round.
    """

    req: int
    version: int
    order: float
    lr: float
    scale: float
    keep: bool
    present: bool
    skipped: int
    reshard: bool


class Reduced(NamedTuple):
    """The reply to Reduce, with whether any rank set each flag.

    For a norm, the body has a float64 per shard: the sum of the powers, or the maximum. For a
    step, it has a uint32 per shard: a checksum of the rows that were written.
    """

    req: int
    present: bool
    reshard: bool


class Done(NamedTuple):
    """The reply to Open, Drop, Fetch and Store."""

    req: int


DRAINING: Final = Done(0)
"""Asks a rank to move its table off this server (T6). No request has the number 0."""


class Rejected(NamedTuple):
    """The reply to a request that has failed. ``kind`` is the name of the exception's class."""

    req: int
    kind: str
    message: str
    hint: str


TO_CONTROL: Final = Codec((Connect, Ping))
FROM_CONTROL: Final = Codec((Granted, Pong, Rejected))
REQUESTS: Final = Codec((Open, Drop, Fetch, Store, Push, Reduce))
REPLIES: Final = Codec((Reduced, Done, Rejected))


class Framing:
    """Encodes and decodes the messages at one end of a data connection, each as a parcel."""

    def __init__(self, endpoint: Endpoint, *, is_server: bool) -> None:
        self._parcels = Parcels(endpoint, MAX_SLICE)
        self._received = REQUESTS if is_server else REPLIES

    def encode(self, message: Any, body: Body) -> Iterator[Message]:
        """Yield the heads and bodies to send."""
        return self._parcels.encode((type(message).__name__, *message), [body] if body else [])

    def decode(self, head: bytes, body: Body) -> tuple[Any, Body] | None:
        """Return a message and its body once they are complete. Raise ProtocolError if invalid."""
        if (parcel := self._parcels.decode(head, body)) is None:
            return None
        header, payloads = parcel
        if len(payloads) > 1:
            raise ProtocolError(f"the peer sent a message with {len(payloads)} bodies")
        return self._received.build(header), payloads[0] if payloads else None
