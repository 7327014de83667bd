"""Reads and writes checkpoint directories in the format of torch.distributed.checkpoint (DCP).

Each rank writes one data file under a new name. Renaming ``.metadata`` then commits the checkpoint,
so the previous one stays intact until the new one is complete. DCP's own writer overwrites files in
place and needs a process group. For a bucket that renames nothing, see index_files.py.
"""

from __future__ import annotations

import contextlib
import functools
import io
import logging
import math
import os
import pickle  # noqa: TID251  (only for its errors)
import re
import zipfile
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

import numpy as np
import torch
from torch.distributed.checkpoint import metadata as dcp

from gradsum.errors import MismatchError, UsageError
from gradsum.system.archives import FileRange, check_archive, verify_checksums
from gradsum.system.buckets import ALLOW_DELETE, try_unlink
from gradsum.system.durability import replace_file, sync_directory
from gradsum.worker.compat.dcp import StorageInfo
from gradsum.worker.compat.fsdp import upgrade_meshes
from gradsum.worker.compat.tensors import tree_leaves, tree_map_only
from gradsum.worker.elastic.checkpoint import index_files
from gradsum.worker.elastic.checkpoint.index import decode_index, encode_index
from gradsum.worker.elastic.checkpoint.index_files import METADATA as METADATA
from gradsum.worker.elastic.checkpoint.index_files import PREVIOUS as PREVIOUS
from gradsum.worker.elastic.checkpoint.index_files import find_index, get_save_id, list_numbered
from gradsum.worker.elastic.checkpoint.lora_layout import (
    interleave_columns,
    is_other_layout,
    stack_columns,
)
from gradsum.worker.elastic.checkpoint.state_dict import Rows, find_missing_row, get_full_shape
from gradsum.worker.tensors.serialization import decode, encode

_LOG = logging.getLogger("gradsum.worker")

_ARRAY: Final = "\0ndarray "  # begins a string that holds one, since torch.load refuses NumPy
DAMAGED: Final = "the checkpoint file "
"""Begins the error for a file that is missing, truncated or unreadable."""
Key = tuple[str, ...]
"""A path in the nested state dict."""


class Item(NamedTuple):
    """A tensor, a slice of one, or an object. Tied weights have several keys."""

    keys: list[Key]
    value: Any
    rows: Rows | None = None


def is_dense(value: object) -> bool:
    """Return whether ``value`` is stored as a tensor rather than as an object."""
    return isinstance(value, torch.Tensor) and value.layout == torch.strided


def get_data_path(directory: Path, save_id: str, rank: int | str) -> Path:
    """Return the path of a rank's data file."""
    return directory / f"gradsum-{save_id}-{rank}.distcp"


def get_table_path(directory: Path, save_id: str, name: str) -> Path:
    """Return the path of a hosted table's file. A suffix tells unusual names apart."""
    plain = re.sub(r"[^A-Za-z0-9_.-]", "_", name)
    suffix = "" if plain == name else f"-{zlib.crc32(name.encode()):08x}"
    return directory / f"gradsum-{save_id}-{plain}{suffix}.npz"


def write_items(path: Path, items: Iterable[Item], required: list[Key]) -> int:
    """Write a data file, one item at a time, and return the offset of its index.

    ``required`` lists the keys that this rank expects any rank to write.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    index = []
    with path.open("xb") as file:
        for keys, value, rows in items:
            offset, layout = file.tell(), None
            if is_dense(value):
                layout = (value.dtype, tuple(value.shape), rows)
                tensor = value.detach().cpu()
                is_view = tensor.untyped_storage().nbytes() != tensor.nbytes
                _save_to_file(tensor.clone() if is_view else tensor, file)
            else:
                file.write(serialize(keys[0], value))
            index += [(key, offset, file.tell() - offset, layout) for key in keys]
        offset = file.tell()
        _save_to_file((index, required), file)
        file.flush()
        os.fsync(file.fileno())
    return offset


def _save_to_file(value: Any, file: BinaryIO) -> None:
    try:
        torch.save(value, file)
    except RuntimeError as error:  # which torch raises while it handles a failed write
        if isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise


def serialize(key: Key, value: Any) -> memoryview:
    """Return the bytes of a value, or raise UsageError if they could not be loaded safely."""
    buffer = io.BytesIO()
    try:
        value = tree_map_only(np.ndarray, _encode_array, value)
        torch.save(tree_map_only(np.generic, lambda scalar: scalar.item(), value), buffer)
        buffer.seek(0)
        _deserialize(buffer)
    except (pickle.PickleError, AttributeError, TypeError) as error:
        raise UsageError(
            f"{key[0]!r} contains an object that torch.load(weights_only=True) cannot load",
            hint="use tensors and built-in types, or call torch.serialization.add_safe_globals",
        ) from error
    return buffer.getbuffer()


def _encode_array(array: Any) -> Any:
    """Return a plain array as a string. Other kinds need the script's ``add_safe_globals``."""
    is_plain = type(array) is np.ndarray and array.dtype.kind in "biufc"
    return _ARRAY + encode(array).hex() if is_plain else array


def _deserialize(file: Any) -> Any:
    def restore_array(text: str) -> Any:
        return decode(bytes.fromhex(text[len(_ARRAY) :])) if text.startswith(_ARRAY) else text

    value = torch.load(file, map_location="cpu", weights_only=True)  # noqa: TID251
    upgrade_meshes(value)
    has_arrays = any(isinstance(x, str) and x.startswith(_ARRAY) for x in tree_leaves(value))
    return tree_map_only(str, restore_array, value) if has_arrays else value


def commit(
    directory: Path, save_id: str, offsets: Mapping[int, int], keeps_previous: bool = False
) -> None:
    """Make the ranks' data files the directory's checkpoint, and delete older data files.

    Args:
        keeps_previous: Whether the files of the checkpoint so far stay. They get the suffix
            PREVIOUS if files can be renamed.
    """
    files = {get_data_path(directory, save_id, rank): offsets[rank] for rank in sorted(offsets)}
    # Listed first: while this process is suspended, a newer commit may delete its files.
    tables = directory.glob(f"gradsum-{'[0-9a-f]' * len(save_id)}-*.npz")
    outdated = [
        *directory.glob(f".{METADATA}.*.tmp"),  # of a process that was killed
        *(set(directory.glob(get_data_path(directory, "*", "*").name)) - files.keys()),
        *(path for path in tables if not path.name.startswith(f"gradsum-{save_id}-")),
    ]
    replaced = _open_whole(directory) if keeps_previous else None
    older = list_numbered(directory)
    numbered = index_files.choose_numbered(directory, save_id)
    index = encode_index(_build_metadata(files))
    sync_directory(directory)  # the names of the data files, before the old index goes
    is_renamed = index_files.write_index(numbered, index, list(files))
    if not all(path.exists() for path in files):
        return
    if not is_renamed:
        _remove_from_bucket(directory, [*reversed(older), *outdated], replaced)
        return
    if replaced is not None:
        with contextlib.suppress(OSError):  # the new checkpoint does not need it
            _keep_checkpoint(replaced, outdated)
    for path in outdated:
        path.unlink(missing_ok=True)


def _remove_from_bucket(directory: Path, outdated: list[Path], kept: Reader | None) -> None:
    """Delete files in their order, except for those of one checkpoint, which keep their names."""
    if kept is not None:
        save_id = identify_save(kept.index)
        if kept.index_path.name == METADATA:  # it was copied here from a disk
            index_files.write_numbered(directory / f"{METADATA}.0-{save_id}", kept.index)
        spared = {kept.index_path, *list_files(directory, save_id)}
        outdated = [path for path in outdated if path not in spared]
    for path in (*_list_renamed(directory), *outdated):
        if not try_unlink(path):
            _warn_of_growth(directory)
            return


@functools.cache
def _warn_of_growth(directory: Path) -> None:
    text = "old checkpoints cannot be deleted in %s, so every save adds one: %s"
    _LOG.warning(text, directory, ALLOW_DELETE)


def identify_save(index: bytes) -> str:
    """Return the identifier of the data files that an index names, or "0" if it names none."""
    match = re.search(rb"gradsum-(\w+)-\d+\.distcp", index)
    return match[1].decode() if match else "0"


def list_files(directory: Path, save_id: str) -> list[Path]:
    """Return the data files and tables of one save, unless they have been renamed."""
    found = directory.glob(f"gradsum-{save_id}-*")
    return [path for path in found if path.suffix in (".distcp", ".npz")]


def _open_whole(directory: Path) -> Reader | None:
    try:
        return Reader(directory)
    except OSError, UsageError:
        return None


def _keep_checkpoint(replaced: Reader, files: list[Path]) -> None:
    prefixes = tuple(name.rpartition("-")[0] + "-" for name in replaced.file_names)
    remove_previous(replaced.directory)
    for path in files:
        if path.name.startswith(prefixes):
            path.rename(path.with_name(path.name + PREVIOUS))
    with replace_file(replaced.directory / (METADATA + PREVIOUS)) as file:
        file.write(replaced.index)


def list_previous(directory: Path) -> list[Path]:
    """Return the files of the checkpoint before the last, its index first."""
    index = find_index(directory, PREVIOUS)
    if (save_id := get_save_id(index)) is not None:
        return [index, *list_files(directory, save_id)]
    return _list_renamed(directory)


def _list_renamed(directory: Path) -> list[Path]:
    return [*directory.glob(METADATA + PREVIOUS), *directory.glob(f"gradsum-*{PREVIOUS}")]


def remove_previous(directory: Path) -> None:
    """Delete the checkpoint before the last, as far as that is possible."""
    with contextlib.suppress(OSError):
        for path in _list_renamed(directory):
            path.unlink(missing_ok=True)
        last = find_index(directory)
        numbered = list_numbered(directory)
        older = numbered[numbered.index(last) + 1 :] if last in numbered else []
        for index in reversed(older):
            index.unlink(missing_ok=True)
            save_id = get_save_id(index)
            if save_id is not None and save_id != get_save_id(last):
                for path in list_files(directory, save_id):
                    path.unlink(missing_ok=True)


def identify_commit(directory: Path) -> tuple[str, int, int] | None:
    """Return a value that changes whenever a checkpoint is committed in ``directory``."""
    try:
        index = find_index(directory)
        status = index.stat()
    except OSError:
        return None
    return index.name, status.st_ino, status.st_mtime_ns


def _build_metadata(files: Mapping[Path, int]) -> dcp.Metadata:
    """Merge the indexes of the data files, and verify that they cover the whole model."""
    entries: dict[str, Any] = {}
    locations: dict[Any, Any] = {}
    keys, required = {}, set()
    for path, index_offset in files.items():
        if not path.exists():
            raise UsageError(
                f"{path}, which another rank wrote, is not visible here",
                hint="pass the same directory on all ranks, on a shared file system",
            )
        with path.open("rb") as file:
            file.seek(index_offset)
            index, expected = _deserialize(io.BytesIO(file.read()))
        required.update(expected)
        for key, offset, length, layout in index:
            name, corner = ".".join(key), None
            keys[name] = key
            if layout is None:
                entries[name] = dcp.BytesStorageMetadata()
            else:
                dtype, shape, rows = layout
                size = torch.Size(get_full_shape(shape, rows))
                corner = torch.Size(rows[0] if rows and not d else 0 for d in range(len(shape)))
                empty = dcp.TensorStorageMetadata(dcp.TensorProperties(dtype), size, [])
                chunks = entries.setdefault(name, empty).chunks
                if dcp.MetadataIndex(name, corner) not in locations:
                    chunks.append(dcp.ChunkStorageMetadata(corner, torch.Size(shape)))
            location = StorageInfo(path.name, offset, length)
            locations.setdefault(dcp.MetadataIndex(name, corner), location)
    for name in sorted(map(".".join, required)):
        entry = entries.get(name)
        size = getattr(entry, "size", torch.Size())
        if entry is None or (size and find_missing_row(_get_ranges(entry), size[0]) is not None):
            raise UsageError(
                f"the ranks have not saved all of {name!r}",
                hint="build and split the same model on all ranks",
            )
    return dcp.Metadata(entries, planner_data=keys, storage_data=locations)


def _get_ranges(entry: Any) -> list[tuple[int, int]]:
    return [(chunk.offsets[0], chunk.offsets[0] + chunk.sizes[0]) for chunk in entry.chunks]


class Reader:
    """A committed checkpoint. Opening it verifies that no file is missing or truncated.

    Args:
        suffix: PREVIOUS for the checkpoint before the last.
    """

    def __init__(self, directory: Path, suffix: str = "") -> None:
        self.index_path = find_index(directory, suffix)
        if get_save_id(self.index_path) is not None:
            suffix = ""  # the files of a numbered index are never renamed
        self.directory, self._suffix = directory, suffix
        self.index = self.index_path.read_bytes()
        try:
            metadata = decode_index(self.index)
        except Exception as error:
            problem = f"is damaged, or was not written by save_checkpoint ({error!s:.200})"
            name = self.index_path.name.removesuffix(PREVIOUS)
            raise self._describe_damage(name, problem) from error
        self._entries, self._locations = metadata.state_dict_metadata, metadata.storage_data
        self.keys: set[Key] = set(metadata.planner_data.values())
        ends: dict[str, int] = {}
        for location in self._locations.values():
            name = location.relative_path + suffix
            ends[name] = max(ends.get(name, 0), location.offset + location.length)
        self._nbytes, self.file_names = sum(ends.values()), list(ends)
        for name, end in ends.items():
            if not os.path.isfile(directory / name):  # also if the name is too long
                raise self._describe_damage(name, "is missing")
            if (size := (directory / name).stat().st_size) < end:
                raise self._describe_damage(name, f"is truncated: {size} of {end} bytes")

    def _describe_damage(self, name: str, problem: str) -> UsageError:
        return UsageError(
            f"{DAMAGED}{self.directory / name} {problem}",
            hint="copy the whole directory again, or load another checkpoint",
        )

    def _find_entry(self, name: str) -> Any:
        if name not in self._entries:
            raise self._describe_damage(METADATA, f"has no entry {name!r}")
        return self._entries[name]

    def get_shape(self, key: Key) -> tuple[int, ...]:
        """Return the full shape of a stored tensor."""
        if not hasattr(entry := self._find_entry(name := ".".join(key)), "size"):
            raise MismatchError(f"{name!r} is not a dense tensor in {self.directory}", tensor=name)
        return tuple(entry.size)

    def read(self, key: Key, rows: Rows | None = None) -> Any:
        """Return an object, a tensor or some of its rows. Only overlapping slices are read."""
        name = ".".join(key)
        entry = self._find_entry(name)
        if isinstance(entry, dcp.BytesStorageMetadata):
            return self._read_item(name, None)
        if not entry.size and entry.chunks:
            return self._read_chunk(name, entry, entry.chunks[0])
        start, stop = rows[:2] if rows else (0, entry.size[0] if entry.size else 1)
        ranges, dtype = _get_ranges(entry), entry.properties.dtype
        if (start, stop) in ranges:
            return self._read_chunk(name, entry, entry.chunks[ranges.index((start, stop))])
        shape = (stop - start, *entry.size[1:])
        is_missing = find_missing_row([(0, start), *ranges, (stop, stop)], stop) is not None
        if is_missing or math.prod(shape) * dtype.itemsize > self._nbytes:
            raise self._describe_damage(METADATA, f"lacks rows of {name!r}")
        result = torch.empty(shape, dtype=dtype, device="cpu")
        for chunk, (first, last) in zip(entry.chunks, ranges, strict=True):
            if (low := max(start, first)) < (high := min(stop, last)):
                stored = self._read_chunk(name, entry, chunk)
                result[low - start : high - start] = stored[low - first : high - first]
        return result

    def read_entry(self, key: Key, shape: tuple[int, ...], rows: Rows | None) -> Any:
        """Return ``read(key, rows)`` for a tensor whose full shape in the model is ``shape``."""
        name = ".".join(key)
        if not is_other_layout(name, getattr(self._find_entry(name), "size", ()), shape):
            return self.read(key, rows)
        if rows is None:
            return interleave_columns(self.read(key))
        return stack_columns(self.read(key), shape[0])[rows[0] : rows[1]].clone(
            memory_format=torch.contiguous_format
        )

    def _read_chunk(self, name: str, entry: Any, chunk: Any) -> torch.Tensor:
        stored: torch.Tensor = self._read_item(name, chunk.offsets)
        expected = entry.properties.dtype, chunk.sizes
        if not is_dense(stored) or (stored.dtype, stored.shape) != expected:
            raise self._describe_damage(METADATA, f"does not match the data of {name!r}")
        return stored

    def _read_item(self, name: str, corner: torch.Size | None) -> Any:
        location = self._locations[dcp.MetadataIndex(name, corner)]
        with (self.directory / (location.relative_path + self._suffix)).open("rb") as file:
            try:
                view = FileRange(file.fileno(), location.offset, location.length)
                with zipfile.ZipFile(view) as archive:
                    check_archive(archive, location.length)
                    verify_checksums(archive)  # torch.load does not
                view.seek(0)
                return _deserialize(view)
            except Exception as error:
                problem = f"has unreadable data for {name!r}"
                raise self._describe_damage(location.relative_path, problem) from error
