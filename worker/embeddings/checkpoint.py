"""Streams a hosted table to and from a ``.npz`` file on rank 0.

The file has one array for the weight and for each part of the optimizer state, in row order, and
the scalars ``step`` and ``origin``. It does not depend on the servers, and ``numpy.load`` reads it.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import zipfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, BinaryIO

import numpy as np
from numpy.lib import format as npy

from gradsum.errors import GradsumError, MismatchError, UsageError
from gradsum.proto.tables import FIELDS, Positions, TableSpec, Values
from gradsum.system.archives import check_archive
from gradsum.system.buckets import create_file, probe_directory
from gradsum.system.durability import replace_file
from gradsum.worker.embeddings.collective import Work, run_on_root
from gradsum.worker.embeddings.resharding import COPY_BYTES
from gradsum.worker.embeddings.table import ORIGIN_BITS, Table, extend_history


def list_chunks(spec: TableSpec) -> Iterator[tuple[slice, Positions]]:
    """Yield runs of rows that may be in memory at once, with their positions."""
    step = max(COPY_BYTES // spec.row_bytes, 1)
    for start in range(0, spec.rows, step):
        stop = min(start + step, spec.rows)
        yield slice(start, stop), spec.locate(np.arange(start, stop))


def read_array(table: Table, array: str = "weight") -> Values:
    """Return all rows of the weight or of the optimizer state."""
    result = np.empty((table.spec.rows, table.spec.dim), table.spec.dtype)
    with table.settle() as replicas:
        for rows, positions in list_chunks(table.spec):
            result[rows] = replicas.fetch(positions, array)
    return result


def save_table(table: Table, path: Path) -> None:
    """Replace ``path`` with the table atomically. All ranks must call this."""
    run_on_root(table.session, f"saving table {table.spec.name}", _write(table, path))


def _open_for_writing(path: Path) -> contextlib.AbstractContextManager[BinaryIO]:
    """Return the file to write. On a bucket it has its final name, and is an archive once whole."""
    if probe_directory(path.parent).renames:
        return replace_file(path, durable=True)
    if path.exists():
        with path.open("rb") as file:
            if zipfile.is_zipfile(file):
                raise UsageError(
                    f"{path} exists, and its file system cannot replace it atomically",
                    hint="save under a new name each time, or use gradsum.save_checkpoint",
                )
        path.unlink()  # left by a process that was killed
    return create_file(path)


def _write(table: Table, path: Path) -> Work:
    spec = table.spec
    descr, shape = np.dtype(spec.dtype).str, (spec.rows, spec.dim)
    path.parent.mkdir(parents=True, exist_ok=True)
    with _open_for_writing(path) as file, table.settle() as replicas:
        with zipfile.ZipFile(file, "w") as archive:
            for name, value in ("step", table.updates), ("origin", table.history):
                with archive.open(f"{name}.npy", "w") as member:
                    npy.write_array(member, np.array(value, np.int64))
            for array in spec.fields:
                with archive.open(f"{array}.npy", "w", force_zip64=True) as member:
                    header = {"descr": descr, "fortran_order": False, "shape": shape}
                    npy.write_array_header_1_0(member, header)
                    for _, positions in list_chunks(spec):
                        member.write(replicas.fetch(positions, array).data.cast("B"))
                        yield


@contextlib.contextmanager
def open_archive(path: Path) -> Iterator[zipfile.ZipFile]:
    """Open a checkpoint, and raise UsageError if any part that is read is damaged."""
    with path.open("rb") as file:
        try:
            with zipfile.ZipFile(file) as archive:
                check_archive(archive, os.fstat(file.fileno()).st_size)
                yield archive
        except GradsumError, MemoryError:
            raise
        except Exception as error:  # zipfile and numpy raise a dozen kinds for a wrong bit
            if isinstance(error, OSError) and error.errno not in (None, errno.EINVAL):
                raise
            raise UsageError(
                f"{path} is truncated, damaged or not a table's checkpoint ({error})",
                hint="copy the file again, or load another checkpoint",
            ) from error


def read_member(archive: zipfile.ZipFile, name: str) -> Values:
    """Return a whole array of an open checkpoint, if the file holds as much as its header says."""
    with archive.open(f"{name}.npy") as member:
        shape, _, dtype = _parse_header(member)
        claimed = member.tell() + math.prod(shape) * dtype.itemsize
        if claimed != archive.getinfo(member.name).file_size:
            raise ValueError(f"{name} has the wrong size")
        member.seek(0)
        return npy.read_array(member)


def _parse_header(member: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    is_first = npy.read_magic(member) == (1, 0)
    return (npy.read_array_header_1_0 if is_first else npy.read_array_header_2_0)(member)


def _read_header(member: IO[bytes]) -> tuple[tuple[int, ...], np.dtype[Any]]:
    shape, is_transposed, dtype = _parse_header(member)
    if is_transposed or dtype.kind != "f":
        raise ValueError("an array is not floating point in row-major order")
    return shape, dtype


def _check_shape(spec: TableSpec, shape: tuple[int, ...], source: object) -> None:
    if tuple(shape) != (spec.rows, spec.dim):
        raise MismatchError(
            f"table {spec.name!r} has shape {spec.rows, spec.dim}, but {source} has {tuple(shape)}",
            tensor=spec.name,
            hint="create the table with that shape",
        )


def _verify(spec: TableSpec, path: Path, takes_rule: bool) -> Work:
    """Read the whole file, which checks its checksums. Return its step, origin, arrays and rule."""
    with open_archive(path) as archive:
        stored = {name.removesuffix(".npy") for name in archive.namelist()}
        fitting = [rule for rule, fields in FIELDS.items() if stored.issuperset(fields)]
        rule = fitting[-1] if takes_rule and fitting else spec.optimizer
        arrays = FIELDS[rule] if rule in fitting else ("weight",)
        for array in arrays:
            with archive.open(f"{array}.npy") as member:
                shape, dtype = _read_header(member)
                _check_shape(spec, shape, path)
                missing = spec.rows * spec.dim * dtype.itemsize
                while data := member.read(COPY_BYTES):
                    missing -= len(data)
                    yield
                if missing:
                    raise ValueError(f"{array} has the wrong size")
        step, origin = (
            int(read_member(archive, name).item()) if name in stored else None
            for name in ("step", "origin")
        )
    return (step or 0, origin, arrays, rule) if rule in fitting else (0, None, arrays, rule)


def load_table(table: Table, path: Path, take_rule: Callable[[str], None] | None) -> None:
    """Overwrite the table from rank 0's file, if all of it is intact. All ranks must call this.

    Args:
        take_rule: If given, it changes the table's rule to that of the state in the file.
    """
    spec = table.spec
    verify = _verify(spec, path, take_rule is not None)
    step, origin, arrays, rule = run_on_root(table.session, f"loading table {spec.name}", verify)
    if take_rule is not None:
        take_rule(rule)

    def work() -> Work:
        with open_archive(path) as archive:
            sources = {array: _stream(archive, array, spec) for array in arrays}
            checksum = yield from _overwrite(table, sources)
        if origin is None:
            return checksum
        if step and not origin >> ORIGIN_BITS:  # an earlier release has not recorded the updates
            return extend_history(origin, checksum.to_bytes(4))
        return origin

    replace_rows(table, step, work())


def _stream(archive: zipfile.ZipFile, array: str, spec: TableSpec) -> Callable[[slice], Values]:
    member = archive.open(f"{array}.npy")
    _, dtype = _read_header(member)

    def read(rows: slice) -> Values:
        data = member.read((rows.stop - rows.start) * spec.dim * dtype.itemsize)
        return np.frombuffer(data, dtype).reshape(-1, spec.dim)

    return read


def load_weight(table: Table, shape: tuple[int, ...], read: Callable[[slice], Values]) -> None:
    """Overwrite the table with rank 0's rows, and reset its optimizer. All ranks must call this."""
    _check_shape(table.spec, shape, "the given weight")
    replace_rows(table, 0, _overwrite(table, {"weight": read}))


def replace_rows(table: Table, step: int, work: Work) -> None:
    """Run ``work``, which writes the table as of ``step`` and returns its history, on rank 0."""
    what = f"loading table {table.spec.name}"
    with table.settle(updates=step):
        table.session.gather(what, None)  # no rank may still read the old rows
        table.history = run_on_root(table.session, what, work)
    # Rank 0 may have lost a server meanwhile, which the other ranks must not read from.
    table.reshard()


def _overwrite(table: Table, sources: Mapping[str, Callable[[slice], Values]]) -> Work:
    """Store all arrays, and return the checksum of the weight."""
    spec, replicas, checksum = table.spec, table.placement.replicas, 0
    for array in spec.fields:
        for rows, positions in list_chunks(spec):
            if array in sources:
                values = np.ascontiguousarray(sources[array](rows), spec.dtype)
            else:
                shape = len(positions), spec.dim
                values = np.full(shape, spec.initial_accumulator_value, spec.dtype)
            checksum = zlib.crc32(values.data, checksum) if array == "weight" else checksum
            replicas.store(positions, array, values)
            yield
    return checksum
