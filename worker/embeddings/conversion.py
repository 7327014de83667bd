"""Gives a table another update rule, or resets the rule's state. All ranks do this together.

A server fixes a table's rule when it creates the table. So the rows move to a new one.
"""

from __future__ import annotations

import secrets
import zlib
from collections.abc import Sequence

import numpy as np

from gradsum.errors import PeerLost, UsageError
from gradsum.proto.tables import TableSpec
from gradsum.worker.embeddings.checkpoint import list_chunks, replace_rows
from gradsum.worker.embeddings.collective import Work, run_on_root
from gradsum.worker.embeddings.creation import open_table
from gradsum.worker.embeddings.table import Table


def convert_table(table: Table, spec: TableSpec, arrays: Sequence[str]) -> None:
    """Give a table the rule of ``spec``. Only ``arrays`` keep their values; the others start anew.

    Raises:
        UsageError: If the servers lack the memory. The table is then closed.
    """
    session = table.session
    placement = table.placement
    what = f"changing the rule of table {spec.name}"
    with table.settle(updates=table.updates):
        key = session.gather(what, secrets.token_hex(8))[0]  # no rank still reads the old rows
        if not arrays:
            placement.drop_shards()
        try:
            new = open_table(
                session, placement.network, spec, key, placement.slots, placement.copies
            )
        except PeerLost as error:
            session.check()
            table.close(wait=False)
            raise UsageError(
                f"table {spec.name!r} cannot change to the rule {spec.optimizer!r}: "
                f"{error.message}",
                tensor=spec.name,
                hint="create the table with optimizer= and that rule's options, or give the table "
                "servers more memory",
            ) from error
        try:
            run_on_root(session, what, _copy(table, new, arrays))
        finally:
            table.move_to(new.placement)
    table.reshard()  # rank 0 may have lost a server, which the others must not read from


def _copy(old: Table, new: Table, arrays: Sequence[str]) -> Work:
    for array in arrays:
        for _, positions in list_chunks(old.spec):
            values = old.placement.replicas.fetch(positions, array)
            new.placement.replicas.store(positions, array, values)
            yield


def reset_state(table: Table) -> None:
    """Give the rule's state its initial values, and count the updates from 0 again."""
    replace_rows(table, 0, _fill_state(table))


def _fill_state(table: Table) -> Work:
    """Store the initial state, and return the new origin of the rows."""
    spec = table.spec
    for array in spec.fields[1:]:
        for _, positions in list_chunks(spec):
            shape = len(positions), spec.dim
            values = np.full(shape, spec.initial_accumulator_value, spec.dtype)
            table.placement.replicas.store(positions, array, values)
            yield
    return zlib.crc32(table.history.to_bytes(8))
