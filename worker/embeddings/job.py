"""The hosted tables of one job: their names, and how long they live."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Sequence
from typing import Any

import torch

from gradsum.errors import MismatchError, UsageError
from gradsum.system.garbage import collect_garbage
from gradsum.worker.calls.client import Client
from gradsum.worker.embeddings.creation import START_HINT, Timings
from gradsum.worker.embeddings.gradient import TableGradient
from gradsum.worker.features.components import Resource
from gradsum.worker.features.conflicts import TABLES, Use, require_compatible
from gradsum.worker.network.table_connections import TableNetwork
from gradsum.worker.tensors.anchors import describe_tables


class LateFindings(Resource):
    """An error that closing a table has found, which is raised once the rank has left the job."""

    closes_last = True

    def __init__(self) -> None:
        self.error: MismatchError | None = None

    def close(self) -> None:
        """Raise the error, if there is one."""
        error = self.error
        self.error = None
        if error is not None:
            raise error

    def abort(self) -> None:
        """Forget the error, since the job has failed."""
        self.error = None


class JobTables(Resource):
    """The open tables of a job, which are closed when this process leaves it.

    Attributes:
        open: The tables, by a number that is equal on all ranks.
    """

    feature = TABLES

    def __init__(self, network: TableNetwork) -> None:
        self.network, self.timings = network, Timings(network)
        self.open: dict[int, TableGradient] = {}
        self._modules: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._numbers = itertools.count()
        self._collected: set[int] = set()  # the tables that existed at the last garbage collection

    def describe_use(self, tensors: Sequence[torch.Tensor] | None) -> Use | None:
        return describe_tables(self.open.values() if tensors is None else ())

    def add(self, module: object, table: TableGradient) -> int:
        """Keep a table open for as long as its module exists, and return its number."""
        number = next(self._numbers)
        self.open[number], self._modules[number] = table, module
        return number

    def remove(self, number: int, *, wait: bool) -> None:
        """Close a table, if it is open."""
        if (table := self.open.pop(number, None)) is not None:
            table.close(wait=wait)
            if wait:
                _check_last_use(table)

    def claim_name(self, client: Client, name: str) -> None:
        """Free the tables whose modules are gone, and check a new name. All ranks must call this.

        A script builds its next model while a variable or a trainer still refers to the last one.
        So only a table that has not been used yet, which is part of the same model, keeps its name.
        """
        namesakes = {number for number, table in self.open.items() if table.name == name}
        unused = {number for number in namesakes if not self.open[number].is_used}
        if unused or namesakes - self._collected:
            collect_garbage()
            self._collected = set(self.open)
        mine = [number for number in self.open if number in self._modules], sorted(unused)
        views = client.session.gather("HostedEmbedding", mine).values()
        alive = {number for numbers, _ in views for number in numbers}
        for number in self.open.keys() - alive:
            self.remove(number, wait=True)
        if any(alive.intersection(numbers) for _, numbers in views):
            raise UsageError(
                f"table {name!r} already exists",
                tensor=name,
                hint="use another name, or close() it",
            )

    def close(self) -> None:
        """Close all tables once the servers have their last gradients."""
        for number in list(self.open):
            self.remove(number, wait=True)
        self.network.close()

    def abort(self) -> None:
        """Close all tables without waiting."""
        for number in list(self.open):
            self.remove(number, wait=False)
        self.network.close()


def _check_last_use(table: TableGradient) -> None:
    try:
        table.identity.check_saved()
        table.identity.finish_checks(wait=True)
    except MismatchError as error:
        table.client.features.get(LateFindings).error = error


def get_job_tables(client: Client, name: str) -> JobTables:
    """Return the job's tables, if it can have one more of this name. All ranks must call this."""
    session = client.session
    session.check()
    if session.alone:
        raise UsageError(
            f"table {name!r} needs table servers, but this process has no coordinator",
            tensor=name,
            hint=START_HINT,
        )
    require_compatible(TABLES, client.features, caller=f"the hosted table {name!r}")
    features = client.features
    tables = features.find(JobTables)
    if tables is None:
        network = TableNetwork(session.settings, lambda: session.is_cut_off)
        tables = features.keep(JobTables(network))
    features.get(LateFindings)
    tables.claim_name(client, name)
    return tables
