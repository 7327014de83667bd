"""Saves a Trainer's checkpoints and its final model, whichever nodes are lost meanwhile."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from gradsum.huggingface.accumulation import set_temporarily
from gradsum.huggingface.checkpoints import ENTRY, STATE_FILE, read_entry
from gradsum.huggingface.resuming import describe_entry
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import gather_nodes
from gradsum.worker.compat.huggingface import CheckpointHooks, get_checkpoint_writer
from gradsum.worker.data_parallel.elastic.leader import find_leader, follow_leader
from gradsum.worker.data_parallel.elastic.state import State
from gradsum.worker.features.nodes import Node


class SavingTrainer(CheckpointHooks):
    """The methods of an elastic Trainer that write files."""

    has_finished_training = False
    __is_saving = False

    def prepare_saving(self, client: Client, node: Node) -> None:
        """Note the job in which this Trainer saves."""
        self.__client, self.__node = client, node

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save on the leader's node. After training, the others stand by until that is done."""
        save = partial(self.__write, partial(super().save_model, *args, **kwargs))
        if self.__is_saving or self.args.save_on_each_node:
            save()
        elif self.has_finished_training and (leader := follow_leader(self.__client)) is not None:
            leader.run_once(save, self.__node.ranks)
        elif find_leader(self.__client) in self.__node.ranks:
            save()

    def __write(self, save: Callable[[], None]) -> None:
        before, self.__is_saving = self.__is_saving, True
        try:
            save()
        finally:
            self.__is_saving = before

    def around_save_checkpoint(self, save: Callable[[], None]) -> None:
        if self.elastic_run is not None:
            self.elastic_run.saver.save_checkpoint(partial(self.__write, save))
        elif find_leader(self.__client) in self.__node.ranks:
            self.__write(save)


class Saver:
    """Saves the checkpoints of one call of ``train()``."""

    def __init__(self, client: Client, node: Node, trainer: Any) -> None:
        self._client, self._node, self._trainer = client, node, trainer

    @contextmanager
    def protect_state(self, state: State) -> Iterator[None]:
        """Save a checkpoint if the job ends inside the block."""
        autosave, directory = state._autosave, Path(self._trainer.args.output_dir)
        if not self._client.session.elastic:
            yield
            return
        autosave.enable(directory, 0, lambda: None, self._save_before_leaving)
        try:
            yield
        finally:
            autosave.disable()

    def save_checkpoint(self, save: Callable[[], None]) -> None:
        """Have one node call ``save``, with the position in the data. Collective."""
        trainer, run = self._trainer, self._trainer.elastic_run
        trainer.state.stateful_callbacks[ENTRY] = describe_entry(trainer)
        save_on_one_node(self._client, self._node, trainer, save)
        run.progress.sums["saved"] = (
            0 if trainer.args.save_only_model else trainer.state.global_step
        )
        run.expect_on_save()

    def record_boundary(self) -> None:
        """Remember what changes within a step, now that this rank is between two steps."""

    def rescue_state(self, error: Exception) -> None:
        """Save the last step boundary if ``error`` means that the job cannot go on."""

    def _save_before_leaving(self) -> None:
        trainer, run = self._trainer, self._trainer.elastic_run
        if run.progress.sums["saved"] != trainer.state.global_step:
            with set_temporarily(trainer.args, "save_only_model", False):
                get_checkpoint_writer(trainer)(trainer.model_wrapped, None)
            run.expect_nothing()
            trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)


def save_on_one_node(client: Client, node: Node, trainer: Any, save: Callable[[], None]) -> None:
    """Have the lowest node save a checkpoint, and the next one if that is lost. Collective."""
    state, args = trainer.state, trainer.args
    directory = Path(args.output_dir, f"checkpoint-{state.global_step}")

    def save_if_chosen() -> Any:
        if root in node.ranks or args.save_on_each_node:
            trainer.callback_handler.follow_leader()
            # A lost node may have completed it, and deleted all others.
            if not exists[node.ranks[0]]:
                if not node.local_rank:
                    (directory / STATE_FILE).unlink(missing_ok=True)
                save()
            elif state.best_global_step == state.global_step:
                return str(directory)
        return state.best_model_checkpoint

    names = client.session.gather("Trainer's save", uuid.uuid4().hex)
    name = state.stateful_callbacks[ENTRY]["save"] = names[min(names)]
    while True:
        own = not node.local_rank and (read_entry(directory) or {}).get("save") == name
        exists = gather_nodes(client, node, "Trainer's checkpoint", own)
        root = min(exists)
        best = gather_nodes(client, node, "Trainer's saved checkpoint", save_if_chosen())
        if root in best:
            state.best_model_checkpoint = best[root]
            return
