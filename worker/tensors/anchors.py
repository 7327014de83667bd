"""Records which parameters stand for hosted tables, whose rows are not in the model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any, Final

import torch

from gradsum.errors import UsageError
from gradsum.worker.features.conflicts import TABLES, Use

_tables: Final[dict[int, Any]] = {}
"""Each open table's TableGradient, which keeps the anchor alive, by the ID of that anchor."""


class Anchored(torch.nn.Module):
    """The base class of the modules that have an anchor."""


def register(anchor: torch.Tensor, table: Any) -> None:
    """Record that ``anchor`` stands for ``table``."""
    _tables[id(anchor)] = table


def unregister(anchor: torch.Tensor) -> None:
    """Forget an anchor, if it is registered."""
    _tables.pop(id(anchor), None)


def list_tables() -> list[Any]:
    """Return the open tables of this process."""
    return list(_tables.values())


def find_tables(tensors: Iterable[torch.Tensor]) -> list[Any]:
    """Return the tables whose anchors are among ``tensors``, in that order."""
    found = (_tables.get(id(tensor)) for tensor in tensors) if _tables else ()
    return list(dict.fromkeys(filter(None, found)))


@contextlib.contextmanager
def rewrite_gradients(tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    """Permit changes to the anchors' gradients, for code that applies them to the rows as well."""
    tables = find_tables(tensors)
    for table in tables:
        table.note_changes()
    yield
    for table in tables:
        table.watch_changes()


def describe_tables(tables: Iterable[Any]) -> Use | None:
    """Name the first of some tables for an error, or return None if there is none."""
    return next((Use(f" such as {table.name!r}", table.name) for table in tables), None)


@TABLES.set_detector
def _detect_tables(tensors: Iterable[torch.Tensor]) -> Use | None:
    return describe_tables(find_tables(tensors))


def require_distinct_names(tables: Iterable[Any]) -> None:
    """Raise UsageError if two tables of a checkpoint would have the same file."""
    names: set[str] = set()
    for table in tables:
        if table.name in names:
            raise UsageError(
                f"two tables of one checkpoint are named {table.name!r}",
                tensor=table.name,
                hint="give them different names, or save their models separately",
            )
        names.add(table.name)
