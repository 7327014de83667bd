"""The forms in which a piece of a shard travels: a difference, condensed, or as it is. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto.differences import apply_differences, encode_differences
from gradsum.worker.data_parallel.sharded.cache import Bytes, Entry
from gradsum.worker.exchange.pieces import Format, condense_piece, copy_piece, open_piece

_SMALL_DIFFERENCE: Final = 0.6  # of a piece; condensed weights are larger


def encode_pieces(
    batch: Sequence[tuple[Bytes, Entry | None, Bytes | None]], form: Format
) -> list[tuple[bool, Any]]:
    """Write each piece to its entry and its output, if any. Return ``(is_difference, body)``s.

    Whole pieces are sent from the entry, so that mirrors equal it even if a piece is changing.
    """
    known = [(data, entry.data, out) for data, entry, out in batch if entry and entry.version > 1]
    differences, results = iter(encode_differences(known, form.width)), []
    for data, entry, out in batch:
        if entry is not None and entry.version > 1:
            results.append(_choose_shorter(next(differences), entry.data, form))
        else:
            whole = data if entry is None else copy_piece(entry.data, data)
            results.append((False, condense_piece(whole, form)))
            if out is not None:
                copy_piece(out, whole)
    return results


def decode_pieces(batch: Sequence[tuple[Bytes, Entry | None, bool, Any]], form: Format) -> None:
    """Write each ``(out, mirror, is_difference, body)``. Raise ProtocolError if one is invalid."""
    known = []
    for out, entry, is_difference, body in batch:
        if not is_difference:
            whole = open_piece(body, out.size)
            copy_piece(out, whole if entry is None else copy_piece(entry.data, whole))
        elif entry is None or entry.version == 1:
            raise ProtocolError("it sent a difference from a piece that this rank does not have")
        else:
            known.append((body, entry.data, out))
    apply_differences(known, form.width)


def encode_piece(data: Bytes, entry: Entry | None, form: Format) -> tuple[bool, Any]:
    """Call ``encode_pieces`` for one piece."""
    return encode_pieces([(data, entry, None)], form)[0]


def decode_piece(
    out: Bytes, entry: Entry | None, form: Format, is_difference: bool, body: memoryview
) -> None:
    """Call ``decode_pieces`` for one piece."""
    decode_pieces([(out, entry, is_difference, body)], form)


def _choose_shorter(difference: bytes, data: Bytes, form: Format) -> tuple[bool, Any]:
    if len(difference) > _SMALL_DIFFERENCE * data.size:
        whole = condense_piece(data, form)
        if len(whole) <= len(difference):
            return False, whole
    return True, difference
