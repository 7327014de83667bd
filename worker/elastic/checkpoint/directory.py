"""Saves and loads checkpoints that do not depend on how the model is split across ranks.

The lowest holder of each tensor writes it under its name in the unsplit model. Per-rank state
(random number generators, buffers, residuals) is restored only if the split is unchanged. A failure
on one rank raises on all of them.

In a job of nodes, the lowest node saves a checkpoint as if it were the whole job, and the next one
takes over if it is lost. Each node loads on its own, so it needs no other node's disk.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch.nn import Parameter
from torch.optim.lr_scheduler import LRScheduler

from gradsum.errors import GradsumError, MismatchError, PeerLost, UsageError
from gradsum.scheduler.coordinator.members.preemption import STRANDED, WRITER_TAG
from gradsum.system.buckets import try_unlink
from gradsum.worker.calls.agreement import Ranks, format_by_rank, run_on_all
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import gather_nodes
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.compat.modules import EXTRA_STATE, plain_name
from gradsum.worker.elastic.checkpoint import storage
from gradsum.worker.elastic.checkpoint.index_files import find_index
from gradsum.worker.elastic.checkpoint.lora_layout import is_other_layout
from gradsum.worker.elastic.checkpoint.optimizer_state import NamedOptimizer, adapt_scheduler_state
from gradsum.worker.elastic.checkpoint.state_dict import (
    Entry,
    infer_holders,
    list_entries,
    list_hosted_tables,
    list_unrecorded,
    unwrap_model,
)
from gradsum.worker.elastic.checkpoint.storage import Item, Key, Reader, is_dense
from gradsum.worker.elastic.state import State
from gradsum.worker.exchange import open_exchange
from gradsum.worker.exchange.exchange import Exchange
from gradsum.worker.exchange.group import Group
from gradsum.worker.features.nodes import Node
from gradsum.worker.session.save_report import save_report
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.saved_replicas import require_equal_replicas
from gradsum.worker.steps.state_entry import announce_load
from gradsum.worker.tensors.anchors import require_distinct_names
from gradsum.worker.tensors.holders import get_holders
from gradsum.worker.tensors.saved_state import KEY, SHARED, rank_key, unpack_entry

_LOG = logging.getLogger("gradsum.worker")

_VERSION: Final = 1
_ATTEMPTS: Final = 5
_SAME_MODEL: Final = "build the model with the configuration of the run that saved the checkpoint"
_Run = Callable[[Callable[[], Any]], dict[int, Any]]


@save_report.enclose_save()
def save_checkpoint(
    client: Client | None,
    directory: Path,
    parts: dict[str, Any],
    is_autosave: bool = False,
    may_commit: Callable[[], bool] = lambda: True,
) -> bool:
    """Write ``parts`` to ``directory`` atomically; see ``gradsum.save_checkpoint``.

    Args:
        is_autosave: If True, the checkpoint before is kept, and a node that cannot write is
            replaced by the next.
        may_commit: Asked by a node that has written its files. If False, it discards them.

    Returns:
        Whether this rank has committed the checkpoint together with the job.
    """
    checkpointer = _Checkpointer(client, Parts(parts))
    for part in parts.values():
        if isinstance(part, State) and (stamp := part._autosave.stamp) is not None:
            checkpointer.labels = {"stamp": stamp.encode()}
    try:
        if client is not None and checkpointer.node is not None:
            return _save_on_one_node(
                client, checkpointer.node, checkpointer, directory, is_autosave, may_commit
            )
        return _save_on_all(client, checkpointer, directory, is_autosave)
    except PeerLost as error:
        drain = None if client is None else client.session.drain
        if client is None or drain is None or not error.message.startswith(STRANDED):
            raise
        _LOG.warning("%s; %s", error.message, error.hint)
        node = checkpointer.node
        client.session.turns["save_checkpoint" if node is None else WRITER_TAG] -= 1
        if node is not None and error.peer == f"worker {node.ranks[0]}":
            # The other nodes cannot write meanwhile, since they wait for this one.
            _save_alone(node, _Siblings(node), checkpointer, directory)
        else:
            drain.exit()
        return False


def save_on_node(
    client: Client,
    siblings: NodeStore,
    directory: Path,
    parts: dict[str, Any],
    labels: dict[str, Any],
) -> None:
    """Write ``parts`` with the ranks of this node alone, even if the job has failed."""
    checkpointer = _Checkpointer(client, Parts(parts))
    checkpointer.labels = labels
    _save_alone(siblings.node, siblings, checkpointer, directory)


def find_saving_node(client: Client, parts: dict[str, Any]) -> Node | None:
    """Return this rank's node, if it holds all of ``parts`` and so can save them alone."""
    return _Checkpointer(client, Parts(parts)).node


def require_savable(client: Client, parts: dict[str, Any]) -> None:
    """Raise the UsageError that ``save_checkpoint`` would, without writing or communicating."""
    checkpointer = _Checkpointer(client, Parts(parts))
    checkpointer._list_optimizers()
    for name, part in parts.items():
        if isinstance(part, State):
            storage.serialize((name,), part.state_dict(exclude=checkpointer._resharded))


def _save_alone(node: Node, siblings: Ranks, checkpointer: _Checkpointer, directory: Path) -> None:
    run: _Run = functools.partial(run_on_all, siblings, "save_checkpoint")
    save_id = run(lambda: uuid.uuid4().hex[:16])[node.ranks[0]]
    path = storage.get_data_path(directory, save_id, node.rank)
    items = checkpointer.list_items(list(node.ranks), save_id)
    offsets = run(lambda: storage.write_items(path, items, checkpointer.list_keys()))
    run(lambda: None if node.local_rank else storage.commit(directory, save_id, offsets))


def _save_on_all(
    client: Client | None, checkpointer: _Checkpointer, directory: Path, is_autosave: bool
) -> bool:
    run: _Run = functools.partial(run_on_all, checkpointer, "save_checkpoint")
    ids = run(lambda: uuid.uuid4().hex[:16])
    checkpointer.require_equal_replicas()
    rank, root = checkpointer.rank, min(ids)
    if client is not None and client.split and any(run(checkpointer.has_unrecorded).values()):
        checkpointer.infer_holders(open_exchange(client).group())
    path = storage.get_data_path(directory, ids[root], rank)

    def write() -> int:
        items = checkpointer.list_items(sorted(ids), ids[root])
        return storage.write_items(path, items, checkpointer.list_keys())

    try:
        offsets = run(write)
        _require_ranks(ids, offsets)
        for table in checkpointer.tables:
            table.save(storage.get_table_path(directory, ids[root], table.name))
    except BaseException:
        with contextlib.suppress(OSError):
            path.unlink()
        raise
    commit = functools.partial(storage.commit, directory, ids[root], offsets, is_autosave)
    _require_ranks({root: None}, run(commit if rank == root else lambda: None))
    return rank == root


def _save_on_one_node(
    client: Client,
    node: Node,
    checkpointer: _Checkpointer,
    directory: Path,
    is_autosave: bool,
    may_commit: Callable[[], bool],
) -> bool:
    """Have the lowest node write and commit a checkpoint, until one survives that."""
    if client.session.outside:  # its initial state must not replace the job's checkpoint
        return False
    run: _Run = functools.partial(run_on_all, checkpointer, "save_checkpoint")

    def try_to_save(ranks: list[int], save_id: str) -> bool:
        path = storage.get_data_path(directory, save_id, node.rank)

        def write() -> int:
            items = checkpointer.list_items(ranks, save_id)
            if node.rank not in ranks:
                return 0
            return storage.write_items(path, items, checkpointer.list_keys())

        try:
            offsets = {rank: offset for rank, offset in run(write).items() if rank in ranks}
        except BaseException:
            with contextlib.suppress(OSError):
                path.unlink()
            raise

        def commit() -> None:
            if may_commit():
                storage.commit(directory, save_id, offsets, is_autosave)
                return
            for rank in ranks:
                try_unlink(storage.get_data_path(directory, save_id, rank))

        commits = node.rank == ranks[0]
        return len(offsets) == node.size and ranks[0] in run(commit if commits else lambda: None)

    failures: dict[int, OSError] = {}  # by the number of the node
    while True:  # each attempt that fails has lost a node, or found one that cannot write
        ids = gather_nodes(client, node, WRITER_TAG, uuid.uuid4().hex[:16])
        checkpointer.require_equal_replicas()
        ranks = [rank for rank in ids if rank // node.size not in failures][: node.size]
        if not ranks:
            raise failures[min(failures)]
        if failures and node.rank == ranks[0]:
            number = max(failures)
            text = "node %d cannot save in %s, so node %d does: %s"
            _LOG.warning(text, number, directory, node.number, failures[number])
        try:
            if try_to_save(ranks, ids[ranks[0]]):
                return node.rank == ranks[0]
            _LOG.warning("the node that saved %s was lost: the next one saves it again", directory)
        except OSError as error:
            if not is_autosave or isinstance(error, GradsumError):  # a StallTimeout
                raise
            failures[ranks[0] // node.size] = error


def load_checkpoint(
    client: Client | None, directory: Path, parts: dict[str, Any]
) -> dict[str, Any]:
    """Load ``parts`` in place and return the plain values; see ``gradsum.load_checkpoint``."""
    checkpointer = _Checkpointer(client, Parts(parts))
    if client is None or checkpointer.node is None:
        return _load(checkpointer, checkpointer, directory)
    siblings = _Siblings(checkpointer.node)
    if not client.session.outside:
        # A State gives all nodes the newest checkpoint. Without one, they must find the same.
        has_state = any(isinstance(part, State) for part in parts.values())
        return _load(checkpointer, siblings, directory, siblings if has_state else checkpointer)
    for _ in range(_ATTEMPTS - 1):  # the running job may replace the files meanwhile
        before = storage.identify_commit(directory)
        try:
            return _load(checkpointer, siblings, directory)
        except UsageError, MismatchError, OSError:
            is_replaced = storage.identify_commit(directory) != before
            if not any(siblings.gather("replaced", is_replaced).values()):
                raise
    return _load(checkpointer, siblings, directory)


def _load(
    checkpointer: _Checkpointer, ranks: Ranks, directory: Path, viewers: Ranks | None = None
) -> dict[str, Any]:
    """Load a checkpoint together with ``ranks``, if these or ``viewers`` all see the same one."""
    run: _Run = functools.partial(run_on_all, ranks, "load_checkpoint")
    ids = run_on_all(viewers or ranks, "load_checkpoint", lambda: checkpointer.open(directory))
    if not any(ids.values()):
        raise FileNotFoundError(f"there is no checkpoint in {directory}")
    if len(set(ids.values())) > 1:
        seen = format_by_rank({rank: save or "none" for rank, save in ids.items()})
        raise MismatchError(
            f"ranks see different checkpoints in {directory}: {seen}",
            hint="pass the same directory on all ranks, on a shared file system",
        )
    checkpointer.notify_listeners()
    exact = all(run(lambda: checkpointer.has_same_split(sorted(ids))).values())
    checkpointer.require_all_used(list(run(lambda: checkpointer.prepare_load(exact)).values()))
    save_id = str(ids[min(ids)])
    paths = {t: storage.get_table_path(directory, save_id, t.name) for t in checkpointer.tables}
    if paths:
        run(lambda: _require_tables(paths))
    for table, path in paths.items():
        table.load(path)
    run(lambda: checkpointer.load(exact))
    return checkpointer.values


def _require_tables(paths: dict[Any, Path]) -> None:
    for table, path in paths.items():
        if not path.exists():
            raise MismatchError(
                f"the checkpoint has no rows for table {table.name!r}: {path} is missing",
                tensor=table.name,
                hint="give the table the name that it had when it was saved",
            )


def _require_ranks(before: dict[int, Any], after: dict[int, Any]) -> None:
    if lost := sorted(before.keys() - after.keys()):
        raise PeerLost(f"rank {lost[0]} was lost during save_checkpoint", hint="save again")


class _Siblings(NamedTuple):
    """The ranks of this node, which gather through its process group even before it is admitted."""

    node: Node

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        """Return the value of each rank of the node."""
        values = [None] * self.node.size
        dist.all_gather_object(values, value)
        return dict(zip(self.node.ranks, values, strict=True))


class _Checkpointer:
    """One rank's part of one save or load.

    Attributes:
        node: This rank's node, if the job has nodes and each of them holds the whole model.
        labels: What a save adds to its header, where earlier releases ignore it.
    """

    def __init__(self, client: Client | None, parts: Parts) -> None:
        if KEY in parts:
            raise UsageError(f"the name {KEY!r} is reserved in checkpoints", hint="rename it")
        if client is not None:
            client.apply_delayed_steps()
        self.rank = client.session.rank if client else 0
        self.values: dict[str, Any] = {}
        self.labels: dict[str, Any] = {}
        self._client, self._parts = client, parts
        self._resharded = list(parts.trained.values())
        hosted = (table for m in parts.modules.values() for _, table in list_hosted_tables(m))
        self.tables = list(dict.fromkeys(hosted))
        require_distinct_names(self.tables)
        is_whole = client is not None and not client.split and not self.tables
        self.node = client.features.find(Node) if client and is_whole else None
        self._models = {n: list_entries(module, self.node) for n, module in parts.modules.items()}

    def require_equal_replicas(self) -> None:
        """Raise MismatchError on all ranks if the models have drifted apart. Collective."""
        if self._client is None:
            return
        states = [part._parts() for part in self._parts.values() if isinstance(part, State)]
        models = [model for parts in (self._parts, *states) for model in parts.modules.values()]
        exchange = self._client.features.find(Exchange)
        with exchange.report_errors() if exchange else contextlib.nullcontext():
            require_equal_replicas(self._client, models)

    def gather(self, tag: str, outcome: Any) -> dict[int, Any]:
        """Return every rank's outcome for ``run_on_all``, or only this one's outside of a job."""
        if self._client is None or self._client.session.outside:
            return {self.rank: outcome}
        failure, _ = outcome
        if failure and failure[0] != "MismatchError":  # FileNotFoundError would mean "none yet"
            is_io = failure[0] in ("FileNotFoundError", "OSError", "StallTimeout")
            outcome = ("OSError" if is_io else "UsageError", *failure[1:]), None
        # The exchange adds a lost rank's pipeline stage to the error.
        exchange = self._client.features.find(Exchange)
        with exchange.report_errors() if exchange else contextlib.nullcontext():
            return self._client.session.gather(tag, outcome)

    def has_unrecorded(self) -> bool:
        """Return whether a module has foreign tensors whose holders are unknown."""
        return any(map(list_unrecorded, self._models.values()))

    def infer_holders(self, group: Group) -> None:
        """Find the holders of such tensors. All ranks must call this."""
        what = "save_checkpoint"
        self._models = {n: infer_holders(group, own, what) for n, own in self._models.items()}

    def _list_held(self) -> Iterator[tuple[list[Key], Entry]]:
        for part, entries in self._models.items():
            for entry in filter(lambda e: e.is_held_by(self.rank), entries):
                if getattr(entry.value, "is_meta", False):
                    raise UsageError(
                        f"{entry.names[0]!r} is on the meta device",
                        hint="materialize the model first, for example with load_pretrained",
                    )
                yield [(part, name) for name in entry.names], entry

    def _list_optimizers(self) -> list[NamedOptimizer]:
        named: dict[int, Entry] = {}
        for part, entries in self._models.items():
            for entry in entries:
                names = [name if part == "model" else f"{part}/{name}" for name in entry.names]
                held = entry.value if entry.dtensor is None else entry.dtensor
                named.setdefault(id(held), entry._replace(names=names))
        return [NamedOptimizer(n, p, named) for n, p in self._parts.optimizers.items()]

    def _describe_split(self) -> dict[Key, Any]:
        held = (
            (keys[0], e.holders if e.dtensor is not None else e.holders and get_holders(e.value))
            for keys, e in self._list_held()
        )
        return {key: (holders.ranks, holders.rows) for key, holders in held if holders}

    def list_keys(self) -> list[Key]:
        """Return the keys of all entries of this rank's modules."""
        return [(part, n) for part, own in self._models.items() for e in own for n in e.names]

    def list_items(self, ranks: list[int], save_id: str) -> Iterator[Item]:
        """Yield the items that this rank writes."""
        own = rank_key(self.rank)

        def writes(entry: Entry) -> bool:
            holders = entry.holders.ranks if entry.holders else ranks
            # The holders of a tied weight may know it under different names.
            is_alias = entry.holders and not any(
                name.endswith(entry.holders.name) or entry.holders.name.endswith(name)
                for name in entry.names
            )
            return entry.is_held_by(self.rank) and (self.rank == min(holders) or bool(is_alias))

        for keys, entry in self._list_held():
            if writes(entry):
                yield Item(keys, entry.value, entry.rows)
            elif not isinstance(entry.value, Parameter):
                yield Item([(KEY, "buffers", own, *keys[0])], entry.value)
        for optimizer in self._list_optimizers():
            yield from optimizer.list_items(self.rank, ranks[0], writes)
        for name, part in self._parts.extras.items():
            if isinstance(part, State):
                yield Item([(name, own)], part.state_dict(exclude=self._resharded))
            else:
                yield Item([(name, own)], self._parts.save_part(name))
        process_state = self._parts.save_process_state()
        yield Item([(KEY, own)], process_state | {"split": self._describe_split()})
        if self.rank == ranks[0]:
            header = {"version": _VERSION, "id": save_id, "ranks": ranks}
            names = {"plain": self._parts.plain, "parts": list(self._parts)}
            yield Item([(KEY, SHARED)], header | names | self.labels)

    def open(self, directory: Path) -> str | None:
        """Open the checkpoint and return its identifier, or None if there is none."""
        if not find_index(directory).exists():
            return None
        self._reader = reader = Reader(directory)
        self._header = reader.read((KEY, SHARED)) if (KEY, SHARED) in reader.keys else {}
        if not isinstance(self._header, dict) or self._header.get("version") != _VERSION:
            raise UsageError(
                f"{directory} was not written by this version of save_checkpoint",
                hint="upgrade gradsum, or load it with torch.distributed.checkpoint",
            )
        self._stored = sorted(key for key in reader.keys if key[0] in self._models)
        return str(self._header["id"])

    def notify_listeners(self) -> None:
        """Let the optimizers' listeners restore the saved split, as a frozen pipeline must."""
        for named in self._list_optimizers():
            if (key := (named.name, KEY, SHARED)) in self._reader.keys:
                announce_load(named.optimizer, self._reader.read(key)[0])
        self._models = {name: list_entries(self._parts[name], self.node) for name in self._models}

    def has_same_split(self, ranks: list[int]) -> bool:
        """Return whether this rank holds the same tensors as in the job that saved them."""
        if self.node is not None and self._client is not None:
            is_job = list(self._client.session.ranks) == self._header["ranks"]
            ranks = list(self._client.session.ranks if is_job else self.node.ranks)
        if ranks != self._header["ranks"]:
            return False
        saved = self._reader.read((KEY, rank_key(self.rank)))["split"]
        return self._describe_split() == {k: v for k, v in saved.items() if k[0] in self._models}

    def prepare_load(self, exact: bool) -> bytes:
        """Verify that the checkpoint fits. Return a bitmap of the keys that this rank has."""
        reader, where = self._reader, f"the checkpoint in {self._reader.directory}"
        for name in self._parts:
            if name not in self._parts.plain and name not in self._header["parts"]:
                raise MismatchError(
                    f"{where} has no {name!r}, only {', '.join(self._header['parts'])}",
                    hint="use the same keywords as in save_checkpoint",
                )
        self._loads: list[tuple[Entry, Key, Any]] = []
        for keys, entry in self._list_held():
            name, key = entry.names[0], next((key for key in keys if key in reader.keys), None)
            if key is None:
                raise MismatchError(f"{where} has no {name!r}", tensor=name, hint=_SAME_MODEL)
            if (
                _is_weight(entry)
                and (shape := reader.get_shape(key)) != entry.full_shape
                and not is_other_layout(name, shape, entry.full_shape)
            ):
                raise MismatchError(
                    f"{name!r} has shape {entry.full_shape} in the model, but {shape} in {where}",
                    tensor=name,
                    hint=_SAME_MODEL,
                )
            own = (KEY, "buffers", rank_key(self.rank), *key)
            has_own = exact and own in reader.keys
            self._loads.append((entry, own, None) if has_own else (entry, key, entry.rows))
        self._source = self.rank if exact else self._header["ranks"][0]
        self._optimizer_loads = [
            optimizer.prepare_load(reader, self.rank, self._source, exact, self.node)
            for optimizer in self._list_optimizers()
        ]
        known = set(self.list_keys())
        return np.packbits(np.array([key in known for key in self._stored], bool)).tobytes()

    def require_all_used(self, bitmaps: list[bytes]) -> None:
        """Raise MismatchError if the checkpoint has a tensor that is in no rank's model."""
        used = np.unpackbits(np.bitwise_or.reduce([np.frombuffer(b, np.uint8) for b in bitmaps]))
        if unused := [key for key, bit in zip(self._stored, used, strict=False) if not bit]:
            raise MismatchError(
                f"the checkpoint in {self._reader.directory} has {len(unused)} tensors that the "
                f"model lacks, such as {unused[0][1]!r}",
                hint=_SAME_MODEL,
            )

    def load(self, exact: bool) -> None:
        """Load all parts, the modules one tensor at a time."""
        reader, source = self._reader, rank_key(self._source)
        loaded: dict[Key, Any] = {}
        with torch.no_grad():
            for entry, key, rows in self._loads:
                value = reader.read_entry(key, entry.full_shape if _is_weight(entry) else (), rows)
                value = entry.value.copy_(value) if _is_weight(entry) else value
                if entry.dtensor is None:
                    loaded |= {(key[-2], name): value for name in entry.names}
        for part in self._models:  # runs hooks and set_extra_state; weights are already in place
            model = unwrap_model(self._parts[part])
            state = model.state_dict(keep_vars=True)
            state.update({k: loaded.get((part, plain_name(k)), v) for k, v in state.items()})
            model.load_state_dict(state)
        for load_optimizer in self._optimizer_loads:
            load_optimizer()

        def adapt(part: Any, saved: Any) -> Any:
            moved = isinstance(part, LRScheduler) and part.optimizer in self._resharded
            may_differ = moved and (not exact or self._describe_split())
            return adapt_scheduler_state(part, saved, exact) if may_differ else saved

        for name, extra in self._parts.extras.items():
            if isinstance(extra, State):
                saved = reader.read((name, source))
                for side in filter(None, unpack_entry(saved.get(KEY, {}), self.rank)):
                    values = side["values"].items()
                    side["values"] = {k: adapt(getattr(extra, k, None), v) for k, v in values}
                extra.load_state_dict(saved, exclude=self._resharded)
            elif name not in self._parts.plain:
                extra.load_state_dict(adapt(extra, reader.read((name, source))))
            else:
                self.values[name] = extra
        self.values |= {name: reader.read((name, source)) for name in self._header["plain"]}
        if exact:
            self._parts.load_process_state(reader.read((KEY, source)))


def _is_weight(entry: Entry) -> bool:
    return is_dense(entry.value) and not entry.names[0].endswith(EXTRA_STATE)
