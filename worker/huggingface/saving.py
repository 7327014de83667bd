"""Saves a Trainer's checkpoints, whichever nodes are lost, and also after the job has failed."""

from __future__ import annotations

import copy
import logging
import os
import shutil
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import transformers.trainer
from transformers.trainer_callback import ExportableState

from gradsum.errors import GradsumError, MismatchError, StallTimeout
from gradsum.settings.leader_notes import LeaderNotes
from gradsum.system.durability import sync_tree
from gradsum.worker.calls.agreement import Failure, describe_error, rebuild_error, run_on_all
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import gather_nodes
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.compat.c10d import count_collectives
from gradsum.worker.compat.huggingface import get_checkpoint_writer
from gradsum.worker.data_parallel.local_sgd.synchronizer import reshard
from gradsum.worker.elastic.autosave import Autosave
from gradsum.worker.elastic.boundary import Boundary
from gradsum.worker.elastic.rescue import (
    Position,
    is_job_end,
    is_job_lost,
    remove_claims,
)
from gradsum.worker.elastic.run_tracker import RunTracker
from gradsum.worker.elastic.state import State
from gradsum.worker.features.nodes import Node
from gradsum.worker.huggingface import resuming
from gradsum.worker.huggingface.accumulation import set_temporarily
from gradsum.worker.huggingface.buckets import check_bucket, clear_attempt
from gradsum.worker.huggingface.candidates import has_failover
from gradsum.worker.huggingface.checkpoints import HIDDEN, list_candidates, locate_best, read_entry
from gradsum.worker.huggingface.disk import describe_checkpoint
from gradsum.worker.huggingface.integrity import ENTRY, STATE_FILE, has_optimizer, is_whole
from gradsum.worker.huggingface.replacing import (
    copy_spare,
    hide_copy,
    move_checkpoint,
    remove_spares,
)
from gradsum.worker.huggingface.shared_disks import is_first_on_disk
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.saved_replicas import require_equal_replicas

_LOG = logging.getLogger("gradsum.worker")

_ARGUMENTS_FILE: Final = "training_args.bin"
_RANK_SPREAD: Final = 5.0  # seconds


class _Books(NamedTuple):
    """Shallow copies of what a Trainer knew at a step boundary."""

    entry: dict[str, Any]
    source: Any
    attributes: list[tuple[Any, dict[str, Any]]]  # of its state, its control and callbacks


class Saver:
    """The ``Checkpoints`` of one call of ``train()``."""

    _boundary: Boundary
    _books: _Books

    def __init__(self, client: Client, node: Node, trainer: Any, tracker: RunTracker) -> None:
        self._client, self._node, self._trainer, self._tracker = client, node, trainer, tracker
        self.directory = Path(trainer.args.output_dir)
        self._abilities = check_bucket(client, trainer)
        self._store = client.features.get(NodeStore)
        self.siblings: NodeStore | None = self._store
        self._autosave = Autosave(client)  # until that of the run's State exists
        self._is_planned = True  # the Trainer has asked for the save that is running
        self._is_alone = False  # and it is a rescue
        self._attempt: str | None = None  # the name of the checkpoint that this node is writing
        self._rotation: Callable[[], None] | None = None  # that waits for the node's other ranks
        self._writer = 0  # of the last checkpoint
        self.is_announcing = False  # a rescue, whose on_save must not depend on the Hub
        self._has_kept_last_step = False
        self._announced = -1  # the step of the last on_save

    @contextmanager
    def protect_state(self, state: State) -> Iterator[None]:
        """Save a checkpoint if the job ends inside the block."""
        session, trainer = self._client.session, self._trainer
        self._autosave = state._autosave
        self._autosave.tracker = self._tracker
        if session.alone:
            yield
            return
        parts = Parts({"model": trainer.model, "optimizer": unwrap_optimizer(trainer.optimizer)})
        self._boundary = Boundary(self._client, parts, self._read_scheduler)
        self._autosave.enable(self, 0)
        try:
            yield
        finally:
            self._autosave.disable()

    def _read_scheduler(self) -> dict[str, Any]:
        return {"scheduler": self._trainer.lr_scheduler.state_dict()}

    def _describe_end(self) -> dict[str, bool]:
        """Mark a job that the user starts again, whose callbacks follow the Trainer's option."""
        drain = self._client.session.drain
        is_drained = drain is not None and (drain.is_last or drain.is_short)
        return {"stopped": True} if is_drained and not has_failover() else {}

    # -- with the job -------------------------------------------------------------------------

    def save_checkpoint(self, save: Callable[[], None]) -> None:
        """Have one node call ``save``, with the position in the data. Collective."""
        trainer, run = self._trainer, self._trainer.elastic_run
        if self._is_alone:
            save()
            return
        if self._is_planned:
            self._autosave.record_boundary()  # which now includes the step's evaluation
        entry = resuming.describe_entry(trainer, is_planned=self._is_planned)
        trainer.state.stateful_callbacks[ENTRY] = entry | self._describe_end()
        self._writer = self._save_on_one_node(save)
        if not trainer.args.save_only_model:
            self._autosave.note_saved((trainer.state.global_step, 0))
        self._announced = trainer.state.global_step
        run.expect_on_save(self._writer)

    def _save_on_one_node(self, save: Callable[[], None]) -> int:
        """Have the lowest node save, or the next if that is lost or fails. Return the writer."""
        client, node, state = self._client, self._node, self._trainer.state
        directory = Path(self._trainer.args.output_dir, f"checkpoint-{state.global_step}")
        names = client.session.gather("Trainer's save", uuid.uuid4().hex)
        require_equal_replicas(client, [self._trainer.model])
        name = state.stateful_callbacks[ENTRY]["save"] = names[min(names)]
        failures: dict[int, Failure] = {}  # by the first rank of a node
        error: Exception | None = None
        while True:
            # A lost node may have completed it, and deleted all others.
            own = not node.local_rank and (read_entry(directory) or {}).get("save") == name
            exists = gather_nodes(client, node, "Trainer's checkpoint", own)
            able = [rank for rank in list(exists)[:: node.size] if rank not in failures]
            if not able:
                raise error or rebuild_error(failures[min(failures)], "no node can save: ")
            root, first = able[0], node.ranks[0]
            if first == root or (self._trainer.args.save_on_each_node and first in able):
                if not exists[first]:
                    error = self._try_to_save(save, directory, root)
                elif state.best_global_step == state.global_step:
                    state.best_model_checkpoint = str(directory)
            outcome = error and describe_error(error), state.best_model_checkpoint
            outcomes = gather_nodes(client, node, "Trainer's saved checkpoint", outcome)
            for rank, (failure, _) in outcomes.items():
                if failure is not None:
                    failures.setdefault(rank - rank % node.size, failure)
            if root in outcomes and root not in failures:
                if self._needs_copies():
                    self._save_on_other_disks(save, directory, root, first not in failures)
                state.best_model_checkpoint = outcomes[root][1]
                return root

    def _needs_copies(self) -> bool:
        """Return whether the end of the training may need this checkpoint from another disk."""
        args = self._trainer.args
        state = self._trainer.state
        is_best = args.load_best_model_at_end and state.best_global_step == state.global_step
        if not is_best or args.save_on_each_node:
            return False
        return self._is_planned and self._client.session.elastic

    def _save_on_other_disks(
        self, save: Callable[[], None], directory: Path, root: int, is_able: bool
    ) -> None:
        """Have one node on each disk but that of ``root`` write the checkpoint too. Collective."""
        trainer = self._trainer
        name = trainer.state.stateful_callbacks[ENTRY]["save"]
        if is_first_on_disk(self._client, self._node, directory.parent, name, root, is_able):
            with set_temporarily(trainer.leadership, "writes_copy", True):
                self._try_to_save(save, directory, root)
        self._client.session.gather("Trainer's copies", None)

    def _try_to_save(
        self, save: Callable[[], None], directory: Path, root: int
    ) -> Exception | None:
        """Write a checkpoint on this node, and return the error that has prevented that."""
        trainer, node, error = self._trainer, self._node, None
        self._rotation = None
        try:
            with trainer.leadership.write_on(root):
                trainer.callback_handler.follow_leader()
                if not node.local_rank:
                    is_own = self._tracker.is_in_past(describe_checkpoint(directory))
                    if (is_own or not self._abilities.renames) and is_whole(directory):
                        copy_spare(directory)
                    if self._tracker.may_delete():
                        (directory / STATE_FILE).unlink(missing_ok=True)
                        if not self._abilities.overwrites:
                            clear_attempt(directory)
                with set_temporarily(
                    self, "_attempt", trainer.state.stateful_callbacks[ENTRY]["save"]
                ):
                    save()
            self.mark_written()  # a subclass may run the stock part on the first rank only
        except GradsumError:
            raise
        except Exception as caught:
            if self._client.session.size == node.size:
                raise
            error = caught
        patience = None if error is None else self._client.session.settings.lease
        try:
            has_failed = any(self._store.gather("checkpoint", bool(error), patience).values())
        except StallTimeout as timeout:  # the others wait for this rank in a collective
            raise error or timeout from None
        if not (has_failed or node.local_rank):
            error = self._replace_older(directory)
        if error is not None:
            _LOG.warning("node %d cannot save %s: %r", node.number, directory, error)
        if not node.local_rank and self._tracker.may_delete():
            remove_claims(directory.parent, trainer.state.global_step)
            if has_failed and not trainer.args.save_on_each_node and not is_whole(directory):
                shutil.rmtree(directory, ignore_errors=True)
        return error

    def _name_save(self) -> str:
        state = self._trainer.state
        return f"{state.stateful_callbacks.get(ENTRY, {}).get('save')}/{state.global_step}"

    def mark_written(self) -> None:
        """Tell the node's first rank that this one has written its files of the checkpoint."""
        self._store.mark(self._name_save())

    def prepare_rotation(self, written: Path) -> bool:
        """Sync a checkpoint, and return whether the Trainer may now delete older ones."""
        trainer = self._trainer
        if self._is_alone:  # a rescue rotates when it has moved in
            return False
        if trainer.args.save_total_limit and (written / "rng_state_0.pth").exists():
            if not self._store.wait_for_marks(self._name_save(), _RANK_SPREAD):
                self._rotation = self._bind_rotation(
                    written.parent, trainer.state.best_model_checkpoint
                )
                return False
        sync_tree(written)
        return self._tracker.may_delete()

    def _bind_rotation(self, directory: Path, best: str | None) -> Callable[[], None]:
        """Return the stock Trainer's call of the rotation, which a script may have replaced."""
        return partial(
            transformers.trainer.rotate_checkpoints,
            output_dir=str(directory),
            save_total_limit=self._trainer.args.save_total_limit,
            best_model_checkpoint=best,
            use_mtime=True,
        )

    def _replace_older(self, written: Path) -> OSError | None:
        """Sync a checkpoint that all ranks of the node have written, and only then rotate."""
        try:
            sync_tree(written)
            if not self._tracker.may_delete():
                return None
            remove_spares(written.parent, self._trainer.state.global_step)
            if self._rotation is not None:
                with suppress(FileNotFoundError):  # another node rotates on this disk
                    self._rotation()
        except OSError as error:
            return error
        return None

    def save_weights(self, save: Callable[[], None]) -> None:
        """Call a ``save_model``. In a checkpoint, all ranks of the node raise if the first does.

        Otherwise they would wait for it in the Trainer's next collective.
        """
        attempt, self._attempt = self._attempt, None
        if attempt is None:
            save()
            return
        try:
            save()
        except Exception as error:
            self._store.share(attempt, describe_error(error))
            raise
        if failure := self._store.share(attempt, None):
            raise OSError(f"rank {self._node.ranks[0]} cannot save the model: {failure[1]}")

    def save(self) -> None:
        session = self._client.session
        if session.elastic or (session.drain is not None and session.drain.is_last):
            self.save_step()

    def save_step(self) -> None:
        """Save a checkpoint that the Trainer has not asked for, unless a node has this step."""
        trainer, session = self._trainer, self._client.session
        newest = None if self._node.local_rank else self.find_newest()
        step = trainer.state.global_step
        if not step or any(session.gather("Trainer's disks", newest == (step, 0)).values()):
            return
        with (
            set_temporarily(self, "_is_planned", False),
            set_temporarily(trainer.args, "save_only_model", False),
        ):
            get_checkpoint_writer(trainer)(trainer.model_wrapped, None)
        trainer.elastic_run.expect_nothing()
        with trainer.leadership.write_on(self._writer):
            trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)

    def find_newest(self) -> Position | None:
        for path in list_candidates(str(self.directory), True, joins=False):
            checkpoint = describe_checkpoint(path)
            if self._tracker.is_in_past(checkpoint) and has_optimizer(path) and is_whole(path):
                return checkpoint.position
        return None

    # -- without the job ----------------------------------------------------------------------

    def record_boundary(self) -> None:
        """Remember what changes within a step, now that this rank is between two steps."""
        trainer, source = self._trainer, self._trainer.elastic_run.batches.source
        if not (self._autosave.is_enabled and self._client.session.settings.survivor_saves):
            return
        callbacks = trainer.callback_handler.callbacks
        owners = [trainer.control, *(c for c in callbacks if isinstance(c, ExportableState))]
        attributes = [(owner, dict(vars(owner))) for owner in owners]
        state = {name: copy.copy(value) for name, value in vars(trainer.state).items()}
        entry = resuming.describe_step(trainer, is_planned=False)
        self._books = _Books(entry, copy.copy(source), [(trainer.state, state), *attributes])
        self._boundary.record()

    def keep_last_step(self) -> None:
        """Leave the last step on each disk, if the launcher may repeat the script's ending.

        Call it when the loop is over, and before the weights of the best checkpoint are loaded.
        """
        if self._has_kept_last_step or not LeaderNotes(os.environ).is_awaited:
            return
        self._has_kept_last_step = True
        if self._client.session.elastic and self._trainer.state.global_step:
            self._autosave.record_boundary()
            self._autosave.rescue((self._trainer.state.global_step, 0))
        self._autosave.note_ending(is_complete=True)

    def hide_last_step(self, best: str, *, deletes: bool) -> None:
        """Keep the last step for a repeated ending, if this rank ``deletes`` all but ``best``.

        The launcher removes that copy once the job has finished. All ranks note its name, since
        they may share the disk.
        """
        notes = LeaderNotes(os.environ)
        step = self._trainer.state.global_step
        last = self.directory / f"checkpoint-{step}"
        if not notes.is_awaited or last.name == Path(best).name:
            return
        hidden = self.directory / f"{HIDDEN}{step}"
        notes.write_leftover(hidden)
        if not deletes or self._node.local_rank:
            return
        try:
            hide_copy(last, hidden)
        except OSError as error:
            _LOG.warning("cannot keep %s, so a repeated ending would train again: %r", last, error)

    def rescue_state(self, error: Exception) -> None:
        """Save the last step boundary if ``error`` means that the job cannot go on."""
        if is_job_end(error) or is_job_lost(self._client):
            self._autosave.rescue()

    @contextmanager
    def show_boundary(self) -> Iterator[Position]:
        trainer, books = self._trainer, self._books
        with ExitStack() as stack:
            values = stack.enter_context(self._boundary.rewind())
            stack.callback(trainer.lr_scheduler.load_state_dict, trainer.lr_scheduler.state_dict())
            trainer.lr_scheduler.load_state_dict(values["scheduler"])
            for owner, attributes in books.attributes:
                stack.callback(vars(owner).update, dict(vars(owner)))
                vars(owner).update(attributes)
            yield trainer.state.global_step, 0

    def write_apart(self, siblings: NodeStore, scratch: Path, position: Position) -> None:
        trainer, books = self._trainer, self._books
        if len(set(siblings.gather("collectives", count_collectives()).values())) > 1:
            raise MismatchError("its ranks have stopped in different collectives")
        entry = books.entry | resuming.describe_position(books.source) | {"save": scratch.name}
        entry |= resuming.describe_lineage(trainer.elastic_run)
        trainer.state.stateful_callbacks[ENTRY] = entry | self._describe_end()
        trainer.elastic_run.expect_nothing()
        name = f"checkpoint-{position[0]}"
        with trainer.leadership.write_on(self._node.ranks[0]):
            best = trainer.state.best_model_checkpoint
            run_on_all(siblings, "rescue", lambda: self._write_alone(scratch))
            trainer.state.best_model_checkpoint = best
            if trainer.state.best_global_step == position[0]:
                trainer.state.best_model_checkpoint = str(self.directory / name)
            run_on_all(siblings, "rescue", lambda: self._move_in(scratch / name, position))
            if self._announced != position[0]:
                with set_temporarily(self, "is_announcing", True):
                    self._announce_rescue()

    def _write_alone(self, scratch: Path) -> None:
        trainer = self._trainer
        reshard(trainer.model)
        with (
            set_temporarily(self, "_is_alone", True),
            set_temporarily(trainer.args, "push_to_hub", False),
            set_temporarily(trainer.args, "output_dir", str(scratch)),
            set_temporarily(trainer.args, "save_only_model", False),
        ):
            get_checkpoint_writer(trainer)(trainer.model_wrapped, None)

    def _move_in(self, written: Path, position: Position) -> None:
        """Correct the paths in a checkpoint, and move it in unless another node was faster."""
        trainer, target = self._trainer, self.directory / written.name
        if self._node.local_rank or position <= (self.find_newest() or (0, 0)):
            return
        (written / STATE_FILE).unlink(missing_ok=True)  # some buckets cannot overwrite a file
        trainer.state.save_to_json(str(written / STATE_FILE))
        if (written / _ARGUMENTS_FILE).exists():
            (written / _ARGUMENTS_FILE).unlink()
            with set_temporarily(trainer.args, "save_only_model", False):
                torch.save(trainer.args, written / _ARGUMENTS_FILE)
        if target.exists():  # otherwise a kill during the sync would cost the save
            sync_tree(written)
            if position <= (self.find_newest() or (0, 0)):
                return
            if not self._tracker.may_delete():
                raise FileExistsError(f"{target} exists, and the job has gone on without this node")
        move_checkpoint(written, target)
        if self._tracker.may_delete():
            remove_spares(self.directory, position[0])
            self._bind_rotation(self.directory, locate_best(trainer))()

    def _announce_rescue(self) -> None:
        trainer = self._trainer
        try:
            trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)
        except Exception as error:
            _LOG.warning("on_save has raised %r for the checkpoint of a job that is over", error)
