"""Decides from which checkpoint a job starts, and at which size.

The first rank of each node looks at its disk, and the node loads the newest whole checkpoint there.
The handover then gives all nodes the newest of those, so only then is the start announced.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from gradsum.errors import UsageError
from gradsum.huggingface.checkpoints import find_checkpoint, list_candidates
from gradsum.huggingface.integrity import (
    find_damage,
    get_entry,
    has_optimizer,
    is_pruned,
    read_state,
)
from gradsum.huggingface.restart_note import RestartNote
from gradsum.huggingface.resuming import describe_batch, restore_progress
from gradsum.strict import warn_of_result
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import gather_nodes
from gradsum.worker.features.nodes import Node

_LOG = logging.getLogger("gradsum.worker")


class Offer(NamedTuple):
    """The checkpoint that one node would load.

    Attributes:
        is_unplanned: Whether the Trainer had not asked for it, so it knows what was still due.
        workers: The job's full size, or 0 if the checkpoint does not decide it.
        damage: Why it is not whole, if it is not.
    """

    path: str
    step: int
    has_optimizer: bool
    is_unplanned: bool
    workers: int
    damage: str | None

    @property
    def merit(self) -> tuple[bool, int, bool, bool]:
        """A key by which the best offer is the largest."""
        return not self.damage, self.step, self.has_optimizer, self.is_unplanned


class Start:
    """Where one call of ``train()`` starts. Creating it is collective, unless this node joins.

    Attributes:
        path: The checkpoint that this node loads.
        note: Where this call continues after a failover.
        workers: The job's full size. A node that joins corrects it when it gets the state.
    """

    def __init__(self, client: Client, node: Node, trainer: Any, wanted: Any) -> None:
        self._trainer, self._wanted, joins = trainer, wanted, client.session.outside
        self._speaks = not (joins or node.local_rank)
        self.note = RestartNote(client)
        if wanted is not True and self._speaks:
            self._wanted = self.note.find_checkpoint(trainer.args.output_dir) or wanted
        self._is_noted = self._wanted is not wanted
        self._is_restart = client.session.settings.restart_count > 0
        self._offers: dict[int, Offer] = {}  # by node
        self._skipped: list[str] = []
        own = self._find_offer(joins) if joins or self._speaks else None
        if not joins:
            found = gather_nodes(client, node, "Trainer's start", own and tuple(own))
            self._offers = {r // node.size: Offer(*each) for r, each in found.items() if each}
            own = self._offers.get(node.number)
        self._source = max(self._offers, key=lambda n: self._offers[n].merit, default=-1)
        self._best = best = self._offers.get(self._source)
        decisive = own if joins else best
        self.workers: int = (
            trainer.elastic_workers or (decisive and decisive.workers) or node.places
        )
        self.path: str | None = None
        self._is_newest = own is not None and best is not None and own.merit == best.merit
        # An older checkpoint serves if the newest is lost. One of the same step could replace it.
        if own and best and (self._is_newest or (own.step < best.step and not own.damage)):
            self.path = own.path
        elif own and own.damage and Path(own.path).exists():
            self._skipped.append(f"{own.path} is incomplete ({own.damage})")
        if self._speaks and best and best.damage:
            text = "%s is incomplete (%s), but no node has a whole checkpoint"
            _LOG.warning(text, self._name_best(), best.damage)

    def _find_offer(self, joins: bool) -> Offer | None:
        args, wanted = self._trainer.args, self._wanted
        path = find_checkpoint(args.output_dir, wanted, joins=joins)
        for candidate in list_candidates(args.output_dir, wanted, joins=joins) if wanted else ():
            if str(candidate) == path:
                break
            self._skipped.append(f"{candidate} is incomplete ({find_damage(candidate)})")
        if path is None:
            return None
        state = read_state(path) or {}
        entry = get_entry(state)
        workers = entry["workers"] if entry.get("batch") == describe_batch(args) else 0
        step = state.get("global_step", 0)
        damage = find_damage(path)
        if damage and is_pruned(path, is_named=Path(path) == Path(str(wanted))):
            warn_of_result(_LOG, "training goes on from %s, although %s", path, damage)
            damage = None
        return Offer(path, step, has_optimizer(path), "due" in entry, workers, damage)

    def _name_best(self) -> str:
        if self._is_newest:
            return str(self.path)
        return f"{self._offers[self._source].path} of node {self._source}"

    def restore(self) -> None:
        """Restore what the Trainer has not loaded of this node's checkpoint."""
        if self.path is not None and self._trainer.state.global_step:
            restore_progress(self._trainer, read_state(self.path) or {}, speaks=self._is_newest)

    def announce(self) -> None:
        """Log where the job starts, now that all nodes have its state.

        Raises:
            UsageError: If the only checkpoint is damaged, and its node has failed to load it.
        """
        step, best = self._trainer.state.global_step, self._best
        is_lost = best is not None and (step < best.step or bool(best.damage and not step))
        if best and best.damage and is_lost and not self._is_newest:
            raise UsageError(
                f"{self._name_best()} cannot be loaded ({best.damage}), and no node has another",
                hint="restore that file, or delete the checkpoint to start at step 0",
            )
        if not self._speaks:
            return
        where = self._name_best() if best and not is_lost else f"step {step}"
        if best and is_lost:
            _LOG.warning("%s was lost with that node: starting from %s", self._name_best(), where)
        elif best and best.damage:
            warn_of_result(_LOG, "training goes on from %s, although %s", where, best.damage)
        elif best and not best.has_optimizer:
            where += ", with a new optimizer and schedule"
        elif not best and self._wanted and not self._skipped:
            where += f": {self._trainer.args.output_dir} has no checkpoint on any node"
        for reason in self._skipped:
            _LOG.warning("%s: starting from %s", reason, where)
        if self._wanted and not self._skipped:
            _LOG.info("starting from %s", where)
        elif not (self._wanted or step):
            self._warn_of_unused()
        if self._is_restart and self._wanted and best and not is_lost:
            self._warn_of_setback(best)

    def _warn_of_setback(self, best: Offer) -> None:
        """Warn if an automatic restart, which nobody has chosen, has discarded progress."""
        if not best.has_optimizer and best.step < self._trainer.state.max_steps:
            text = (
                "the job restarts from %s, which has only the model, so the schedule starts again"
            )
            warn_of_result(_LOG, text, self._name_best())
        path = find_checkpoint(self._trainer.args.output_dir, True, joins=False)
        if self._wanted is True or self._is_noted or path is None or find_damage(path):
            return
        if (read_state(path) or {}).get("global_step", 0) > best.step:
            text = "the job restarts from %s although %s exists; if that is this run, call %s"
            call = "trainer.train(resume_from_checkpoint=True)"
            warn_of_result(_LOG, text, self._name_best(), path, call)

    def _warn_of_unused(self) -> None:
        if path := find_checkpoint(self._trainer.args.output_dir, True, joins=False):
            text = "training starts at step 0 although %s exists; if that is this run, call %s"
            warn_of_result(_LOG, text, path, "trainer.train(resume_from_checkpoint=True)")

    @contextmanager
    def hide_false_warnings(self) -> Iterator[None]:
        """Drop what the Trainer concludes from this node's disk, or from a finished checkpoint."""

        def is_true(record: logging.LogRecord) -> bool:
            text = str(record.msg)
            if text.startswith("The best checkpoint") and "does not exist anymore" in text:
                return not self._trainer.args.load_best_model_at_end
            return "not to be a single sample in your epoch_iterator" not in text

        logger = logging.getLogger("transformers.trainer")
        logger.addFilter(is_true)
        try:
            yield
        finally:
            logger.removeFilter(is_true)
