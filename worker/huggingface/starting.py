"""Decides from which checkpoint a job starts, and at which size.

The first rank of each node looks at its disk, and the node loads the newest whole checkpoint there
that the run admits. The handover then gives all nodes the newest of those, so only then is the
start announced.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from gradsum.errors import UsageError
from gradsum.strict import warn_of_result
from gradsum.system.run_notes import RunNotes
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import gather_nodes
from gradsum.worker.elastic.lineage import Checkpoint
from gradsum.worker.features.nodes import Node
from gradsum.worker.huggingface.candidates import Candidates, has_failover
from gradsum.worker.huggingface.checkpoints import find_checkpoint, list_candidates, read_entry
from gradsum.worker.huggingface.disk import TrainerDisk, describe_checkpoint
from gradsum.worker.huggingface.integrity import (
    compute_fingerprint,
    find_damage,
    get_entry,
    has_optimizer,
    is_pruned,
    is_whole,
    read_state,
)
from gradsum.worker.huggingface.progress import digest_dataset
from gradsum.worker.huggingface.replacing import remove_own_endings
from gradsum.worker.huggingface.resuming import describe_batch, restore_progress

_LOG = logging.getLogger("gradsum.worker")

_EPOCH_ROUNDING: Final = 1e-6


class Offer(NamedTuple):
    """The checkpoint that one node would load.

    Attributes:
        is_unplanned: Whether the Trainer had not asked for it, so it knows what was still due.
        workers: The job's full size, or 0 if the checkpoint does not decide it.
        damage: Why it is not whole, if it is not.
        is_survivors: Whether it was saved because of a failure.
        family: The name of its training.
        regular: The step and path of the node's last one that the Trainer had asked for.
        weights: A fingerprint of its weights.
        is_own: Whether this call of ``train()`` has saved it, before a restart.
        epochs: The epochs that it has trained.
        last_step: The step at which its training would have ended.
    """

    path: str
    step: int
    has_optimizer: bool
    is_unplanned: bool
    workers: int
    damage: str | None
    is_survivors: bool
    family: str | None
    regular: tuple[int, str] | None
    weights: str
    is_own: bool
    epochs: float
    last_step: int

    def is_copy_of(self, other: Offer) -> bool:
        """Return whether two nodes have saved the same state of one training."""
        if not self.family:
            return self is other
        return (self.family, self.step, self.weights) == (other.family, other.step, other.weights)

    @property
    def merit(self) -> tuple[bool, int, bool, bool]:
        """A key by which the best offer is the largest."""
        return not self.damage, self.step, self.has_optimizer, self.is_unplanned


class Start:
    """Where one call of ``train()`` starts. Creating it is collective, unless this node joins.

    Attributes:
        path: The checkpoint that this node loads.
        tracker: Keeps this call in its run.
        workers: The job's full size. A node that joins corrects it when it gets the state.
    """

    def __init__(self, client: Client, node: Node, trainer: Any, wanted: Any) -> None:
        self._trainer, self._wanted, joins = trainer, wanted, client.session.outside
        self._speaks = not (joins or node.local_rank)
        remove_own_endings(Path(trainer.args.output_dir))
        self.tracker = TrainerDisk(client, trainer).tracker
        self.tracker.begin_stage(_list_saves if wanted or has_failover() else None)
        self._candidates = Candidates(self.tracker, trainer.args.output_dir)
        if self._speaks:
            self._wanted = self._candidates.correct_request(wanted)
        if wanted and wanted is not True and self._wanted is True:
            _LOG.warning("%s is not a checkpoint of this run, so it is not resumed", wanted)
        self._is_restart = client.session.settings.restart_count > 0 or self.tracker.is_restart
        self._offers: dict[int, Offer] = {}  # by node
        self._skipped: list[tuple[str, str]] = []  # the reason and a remedy
        own = self._find_offer() if self._speaks else None
        if not joins:
            found = gather_nodes(client, node, "Trainer's start", own and tuple(own))
            self._offers = {r // node.size: Offer(*each) for r, each in found.items() if each}
            own = self._offers.get(node.number)
        self._source = max(self._offers, key=lambda n: self._offers[n].merit, default=-1)
        self._best = best = self._offers.get(self._source)
        saved_size = self._guess_size() if joins else best and best.workers
        self.workers: int = trainer.elastic_workers or saved_size or node.places
        self.path: str | None = None
        self._is_newest = own is not None and best is not None and own.merit == best.merit
        # An older checkpoint serves if the newest is lost. One of the same step could replace it.
        if own and best and (self._is_newest or (own.step < best.step and not own.damage)):
            self.path = own.path
            self.tracker.is_replaced = not own.is_copy_of(best)
        elif own and own.damage and Path(own.path).exists():
            self._skip(Path(own.path))
        if best and best.damage and best.step:
            raise UsageError(
                f"{self._name_best()} is incomplete ({best.damage}), and no node has a whole "
                "checkpoint",
                hint="restore that file, or delete the checkpoint to start at step 0. If you have "
                "deleted the optimizer on purpose, pass the path as resume_from_checkpoint",
            )
        if self._speaks and best and best.damage:  # the Trainer loads only the weights, if any
            text = "%s is incomplete (%s), but no node has a whole checkpoint"
            _LOG.warning(text, self._name_best(), best.damage)

    def _guess_size(self) -> int:
        """Return the size in a checkpoint that seems to be the job's, until the job tells it."""
        args, wanted = self._trainer.args, self._wanted
        if has_failover():  # so the launcher knows the run
            paths = self._candidates.list_paths(wanted, joins=True)
        else:
            paths = list_candidates(args.output_dir, wanted, joins=True) if wanted else []
        expected = describe_batch(args), digest_dataset(self._trainer.train_dataset)
        with suppress(OSError, LookupError, TypeError, ValueError):
            entry = next(filter(None, map(read_entry, paths)), {})
            if (entry["batch"], entry["data"]) == expected:
                return max(0, int(entry["workers"]))
        return 0

    def _skip(self, path: Path) -> None:
        remedy = ""
        if is_pruned(path, is_named=True):
            remedy = f". If that is on purpose, pass resume_from_checkpoint={str(path)!r}"
        self._skipped.append((f"{path} is incomplete ({find_damage(path)})", remedy))

    def _find_offer(self) -> Offer | None:
        args, wanted = self._trainer.args, self._wanted
        candidates = self._candidates.list_paths(wanted)
        path = find_checkpoint(candidates, wanted)
        for candidate in candidates:
            if str(candidate) == path:
                break
            self._skip(candidate)
        if path is None:
            return None
        state = read_state(path) or {}
        entry = get_entry(state)
        workers = entry["workers"] if entry.get("batch") == describe_batch(args) else 0
        step = state.get("global_step", 0)
        damage = find_damage(path)
        if damage and is_pruned(path, is_named=Path(path) == Path(str(wanted))):
            damage = None
        is_unplanned, family = "due" in entry, entry.get("run")
        return Offer(
            *(path, step, has_optimizer(path), is_unplanned, workers, damage),
            is_survivors=is_unplanned and not entry.get("stopped"),
            family=family,
            regular=_find_regular(candidates, family),
            weights=compute_fingerprint(Path(path), weights_only=True),
            is_own=self._candidates.is_own(path),
            epochs=state.get("epoch") or 0,
            last_step=state.get("max_steps", 0),
        )

    def _name_best(self) -> str:
        if self._is_newest:
            return str(self.path)
        return f"{self._offers[self._source].path} of node {self._source}"

    def restore(self) -> None:
        """Restore what the Trainer has not loaded of this node's checkpoint.

        Raises:
            UsageError: On all ranks that start the job, if its training cannot be continued.
        """
        if self._best is not None:
            self._require_optimizer(self._best)
            self._require_steps(self._best)
        if self.path is not None and self._trainer.state.global_step:
            restore_progress(self._trainer, read_state(self.path) or {}, speaks=self._is_newest)
            self.tracker.loaded = describe_checkpoint(self.path)
        if self._speaks and self._is_restart and RunNotes.find(os.environ).read_identity() is None:
            self._warn_of_setback()

    def _require_optimizer(self, best: Offer) -> None:
        """Raise an error if a restart, which nobody has chosen, would begin the schedule again."""
        if best.is_own and not best.has_optimizer and best.step < self._trainer.state.max_steps:
            raise UsageError(
                f"the job would restart from {self._name_best()}, which has only the model, so "
                "the optimizer and the schedule would start again",
                hint="unset save_only_model. To go on from that model anyway, launch the job again",
            )

    def _require_steps(self, best: Offer) -> None:
        """Raise an error if the script asks for more epochs, but they hold no further step."""
        args = self._trainer.args
        last_step = self._trainer.state.max_steps
        lacks_epochs = args.max_steps < 0 and best.epochs + _EPOCH_ROUNDING < args.num_train_epochs
        if lacks_epochs and last_step <= best.step < best.last_step:
            raise UsageError(
                f"{self._name_best()} is of step {best.step} of {best.last_step}, but the epochs "
                f"now have only {last_step} steps, so no step would be trained",
                hint="keep the global batch and the data, or set max_steps",
            )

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
        elif best and not best.has_optimizer:
            where += ", with a new optimizer and schedule"
        elif not best and self._wanted and not self._skipped:
            where += f": {self._trainer.args.output_dir} has no checkpoint on any node"
        for reason, remedy in self._skipped:
            _LOG.warning("%s: starting from %s%s", reason, where, remedy)
        was_begun = self.tracker.is_restart or (self._is_restart and not self.tracker.stage)
        was_begun |= self.tracker.is_inherited
        was_begun &= self.tracker.elsewhere is None  # else the tracker has named the cause
        if not best and was_begun and (self._wanted or has_failover()):
            _LOG.warning(
                "the job restarts at step 0, since no node has a checkpoint of this run in %s. "
                "If a missing machine has one, run the commands of all machines again",
                self._trainer.args.output_dir,
            )
        elif self._wanted and not self._skipped:
            _LOG.info("starting from %s", where)
        if best and not is_lost:
            self._explain_checkpoint(best)

    def _explain_checkpoint(self, best: Offer) -> None:
        last_step = self._trainer.state.max_steps
        if best.step >= last_step and not self.tracker.is_restart:
            _LOG.warning(
                "no step is left to take: %s is of step %d, and training ends at step %d. To "
                "train anew, use another output_dir, or empty it on every machine",
                *(self._name_best(), best.step, last_step),
            )
        if not best.is_survivors:
            return
        regular = [
            (offer.regular[0], f"{offer.regular[1]} of node {number}")
            for number, offer in self._offers.items()
            if offer.regular and offer.family == best.family
        ]
        fallback = "there is no regular checkpoint on the remaining nodes"
        if regular:
            fallback = f"the last regular checkpoint is {max(regular)[1]}"
        _LOG.info(
            "%s is a survivor's save, which GRADSUM_SURVIVOR_SAVES=0 turns off; %s",
            self._name_best(),
            fallback,
        )

    def _warn_of_setback(self) -> None:
        """Warn of progress that may be lost at a restart for which no launcher knows the run."""
        best = self._best
        step = best.step if best else 0
        if best and not best.has_optimizer and 0 < step < self._trainer.state.max_steps:
            text = "the job restarts from %s, which has only the model: the schedule starts again"
            warn_of_result(_LOG, text, self._name_best())
        path = find_checkpoint(self._candidates.list_paths(True), True)
        if path is None or find_damage(path):
            return
        if (read_state(path) or {}).get("global_step", 0) > step:
            text = "the job restarts at step %d although %s exists; if that is this run, call %s"
            warn_of_result(_LOG, text, step, path, "trainer.train(resume_from_checkpoint=True)")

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


def _list_saves(directory: Path) -> list[Checkpoint]:
    return [describe_checkpoint(path) for path in directory.glob("checkpoint-*")]


def _find_regular(candidates: list[Path], family: str | None) -> tuple[int, str] | None:
    for path in candidates:
        with suppress(OSError):
            entry = read_entry(path)
            if entry and entry.get("run") == family and "due" not in entry and is_whole(path):
                return entry["step"], str(path)
    return None
