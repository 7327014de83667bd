"""Keeps a worker's control messages within their limit, whatever the script's names and shapes.

The coordinator closes a connection that carries a longer one, and a request is repeated without
end. So a message is split, shortened or refused here, before the I/O thread gets it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any, Final

from gradsum.errors import UsageError
from gradsum.proto import control
from gradsum.proto.codec import pack
from gradsum.proto.limits import MAX_CONTROL

_MAX_BYTES: Final = MAX_CONTROL - 64  # the I/O thread fills in the number of a request
_BATCH_BYTES: Final = MAX_CONTROL // 2  # leaves room for the other fields
_MAX_TAG: Final = 512  # characters; the coordinator quotes tags in its messages and its status


def require_sendable(message: Any, what: str) -> None:
    """Raise UsageError if a message cannot be serialized, or is too long.

    Checking here fails only the call; on the I/O thread it would fail the job.
    """
    try:
        size = len(control.CONTROL.encode(message))
    except (TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"{what} cannot be sent: {error}", hint="pass plain numbers") from None
    if size > _MAX_BYTES:
        raise UsageError(
            f"{what} cannot be sent: its message has {size} bytes, limit {_MAX_BYTES}",
            peer="coordinator",
            hint="use shorter names, or fewer tensors in one call",
        )


def split_items[T](items: tuple[T, ...]) -> Iterator[tuple[T, ...]]:
    """Yield consecutive parts of a message's list, each of which fits unless it is one item."""
    if len(items) <= 1 or _measure(items) <= _BATCH_BYTES:
        yield items
        return
    middle = len(items) // 2
    yield from split_items(items[:middle])
    yield from split_items(items[middle:])


def _measure(items: tuple[Any, ...]) -> int:
    try:
        return len(pack(items))
    except TypeError, ValueError, OverflowError:
        return 0  # ``require_sendable`` reports it


def fit_tag(tag: str) -> str:
    """Return a text of bounded length that identifies the same call, alike on all ranks."""
    if len(tag) <= _MAX_TAG:
        return tag
    digest = hashlib.blake2b(tag.encode(errors="surrogatepass"), digest_size=16).hexdigest()
    return f"{tag[: _MAX_TAG // 4]}... ({digest})"
