"""Encodes and validates ``.metadata``, the index of a checkpoint directory. No I/O.

It is the pickle of torch.distributed.checkpoint (DCP), followed by a checksum that DCP ignores.
Earlier releases wrote no checksum, so the content is validated in any case.
"""

from __future__ import annotations

import enum
import hashlib
import io
import pickle  # noqa: TID251  (DCP's metadata is a pickle; only its own classes are loaded)
import pickletools
import re
from typing import Any, Final

import torch
from torch.distributed.checkpoint import metadata as dcp

from gradsum.worker.compat.dcp import PICKLED_NAMES, STORAGE_INFO_NAME, StorageInfo

TRAILER_SIZE: Final = 81
_TRAILER: Final = re.compile(rb"\ngradsum sha256 .{64}\n", re.DOTALL)
_GLOBALS: Final = {
    ("torch", "Size"),
    *PICKLED_NAMES,
    *(("torch", name) for name, value in vars(torch).items() if isinstance(value, torch.dtype)),
    *(
        (dcp.__name__, name)
        for name, value in vars(dcp).items()
        if isinstance(value, type) and value.__module__ == dcp.__name__
    ),
}


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "getattr"):
            return _get_member
        if (module, name) == STORAGE_INFO_NAME:
            return StorageInfo
        if (module, name) not in _GLOBALS:
            raise pickle.UnpicklingError(f"unexpected class {module}.{name}")
        return super().find_class(module, name)


def _get_member(owner: object, name: str) -> enum.Enum:
    """Return a member of an enum, which Python 3.11.2 pickles as a call of ``getattr``.

    ``getattr`` itself would let a file reach any function.
    """
    if not isinstance(owner, enum.EnumType) or name not in owner.__members__:
        raise pickle.UnpicklingError(f"unexpected attribute {name!r:.100}")
    return owner[name]


def encode_index(metadata: dcp.Metadata) -> bytes:
    """Return the content of ``.metadata``."""
    return add_trailer(pickle.dumps(metadata))


def add_trailer(data: bytes) -> bytes:
    """Return an index with its checksum at the end."""
    return data + _make_trailer(data)


def has_trailer(data: bytes) -> bool:
    """Return whether an index was written to its end. The checksum may still be wrong."""
    return _TRAILER.fullmatch(data[-TRAILER_SIZE:]) is not None


def decode_index(data: bytes) -> Any:
    """Return the DCP metadata in ``data``. Any exception means that it is damaged."""
    end = _measure_pickle(data)
    if data[end:] not in (b"", _make_trailer(data[:end])):
        raise ValueError("its checksum is wrong")
    metadata = _Unpickler(io.BytesIO(data)).load()
    entries, locations = metadata.state_dict_metadata, metadata.storage_data
    if {name: ".".join(key) for name, key in metadata.planner_data.items()} != {
        name: name for name in entries
    } or not all(type(key) is tuple for key in metadata.planner_data.values()):
        raise ValueError("its keys do not match its entries")
    for location in locations.values():
        name = location.relative_path
        if type(name) is not str:
            raise ValueError("the name of a file is not text")
        if name in ("", ".", "..") or "/" in name or "\0" in name:
            raise ValueError(f"{name!r:.100} is not the name of a file in this directory")
        _check_counts(location.offset, location.length)
    for name, entry in entries.items():
        if isinstance(entry, dcp.BytesStorageMetadata):
            _check_counts(locations[dcp.MetadataIndex(name)].length)
        else:
            _check_tensor(name, entry, locations)
    return metadata


def _make_trailer(data: bytes) -> bytes:
    return b"\ngradsum sha256 %s\n" % hashlib.sha256(data).hexdigest().encode()


def _measure_pickle(data: bytes) -> int:
    """Return the length of a pickle, unless it would make the unpickler allocate more than that.

    Parsing it fails if a string is longer than the data.
    """
    end = 0
    for opcode, argument, position in pickletools.genops(data):
        if opcode.name.endswith(("PUT", "FRAME")) and not 0 <= int(argument or 0) <= len(data):
            raise ValueError(f"the number at byte {position} is out of range")
        end = (position or 0) + 1
    return end


def _check_counts(*counts: Any) -> None:
    if not all(type(count) is int and count >= 0 for count in counts):
        raise ValueError("a size or an offset is not a whole number")


def _check_tensor(name: str, entry: Any, locations: Any) -> None:
    """Verify that a tensor's chunks are ranges of its rows, and have a place in the files."""
    size = entry.size
    _check_counts(*size, entry.properties.dtype.itemsize)
    for chunk in entry.chunks:
        _check_counts(*chunk.offsets, *chunk.sizes)
        if (
            not len(chunk.offsets) == len(chunk.sizes) == len(size)
            or chunk.sizes[1:] != size[1:]
            or (size and chunk.offsets[0] + chunk.sizes[0] > size[0])
            or dcp.MetadataIndex(name, chunk.offsets) not in locations
        ):
            raise ValueError(f"the shapes of {name!r} do not match each other")
