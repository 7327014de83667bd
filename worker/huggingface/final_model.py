"""``save_model`` and ``push_to_hub`` of an elastic Trainer, which the leader's node runs for all.

After training, the other nodes stand by. If the leader is lost, the next one makes the call. If no
coordinator can name that one, or the leader never answers, one node on each disk *stands in*.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from gradsum.errors import StallTimeout
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.compat.c10d import HashStore
from gradsum.worker.compat.huggingface import CheckpointHooks
from gradsum.worker.elastic.leader import Leader, Turn, find_leader, follow_leader
from gradsum.worker.elastic.rescue import claim_on_node
from gradsum.worker.features.nodes import Node
from gradsum.worker.huggingface.accumulation import set_temporarily
from gradsum.worker.huggingface.checkpoints import list_candidates
from gradsum.worker.huggingface.hosts import Hosts
from gradsum.worker.huggingface.replacing import write_apart

_LOG = logging.getLogger("gradsum.worker")

_SAVED: Final = "the model is in %s"


class SavingTrainer(CheckpointHooks):
    """The methods of an elastic Trainer that write files."""

    _gradsum_has_finished_training = False
    __has_turn = False  # this node has been chosen for the call that is running
    __stands_in: Turn | None = None  # and why

    def _gradsum_prepare_saving(self, client: Client, node: Node) -> None:
        """Note the job in which this Trainer saves."""
        self.__client, self.__node = client, node
        self._gradsum_hosts = Hosts(client, node)

    def _gradsum_finish_training(self) -> None:
        """Say where the model will be, since the script may save on the leader alone."""
        self._gradsum_has_finished_training = True
        if (leader := follow_leader(self.__client)) is not None:
            found = list_candidates(self.args.output_dir, True, joins=False)
            leader.end_training(str(found[0].absolute()) if found else "")
            if leader.find_rank() == self.__node.rank:  # no fence follows a loss in the last step
                leader.note_answer(True)
        writer = self.__node.rank if self.args.save_on_each_node else find_leader(self.__client)
        text = "training has finished; the job's output_dir is %s"
        self.__log_place(text, writer, Path(self.args.output_dir))

    def __log_place(self, text: str, rank: int | None, directory: Path) -> None:
        is_speaker = not (self.__node.local_rank or self.__client.session.alone)
        if is_speaker and self._gradsum_has_finished_training:
            _LOG.info(text, self._gradsum_hosts.describe_place(rank, directory))

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save on the leader's node. After training, the others stand by until that is done."""
        given = args[0] if args else kwargs.get("output_dir")
        directory = Path(given or self.args.output_dir)
        save_model = super().save_model

        def write(is_apart: bool = False) -> None:
            if not is_apart:
                save_model(*args, **kwargs)
                return
            with write_apart(directory) as scratch:
                others = {name: value for name, value in kwargs.items() if name != "output_dir"}
                save_model(scratch, *args[1:], **others)

        if self.__stands_in is not None and not self.__node.local_rank:
            write(is_apart=True)
        elif self.__has_turn and self.elastic_run is not None:
            self.elastic_run.saver.save_weights(write)
        elif self.__has_turn:
            write()
        elif self.args.save_on_each_node:
            write()
            self.__log_place(_SAVED, self.__node.rank, directory)
        elif (leader := self.__find_leader_to_await()) is not None:
            save = partial(SavingTrainer.save_model, self, *args, **kwargs)
            self.__run_once(leader, "save_model", directory, save)
        elif find_leader(self.__client) in self.__node.ranks:
            self.__take_turn(write)
            self.__log_place(_SAVED, self.__node.rank, directory)
        else:
            self.__log_place(
                "the leader saves the model in %s", find_leader(self.__client), directory
            )

    def push_to_hub(self, *args: Any, **kwargs: Any) -> Any:
        """Upload from the leader. After training, the other nodes stand by until that is done."""
        push = partial(super().push_to_hub, *args, **kwargs)
        if self.__stands_in is Turn.LATE:  # the leader's upload may only be slow
            text = (
                "the leader has not completed push_to_hub(): the model is kept in %s, not uploaded"
            )
            _LOG.warning(text, self.args.output_dir)
            with set_temporarily(self.args, "push_to_hub", False):
                return self.save_model()
        if self.__has_turn or (leader := self.__find_leader_to_await()) is None:
            return push()
        if leader.find_rank() not in self.__node.ranks:
            with (
                self.leadership.fix_answer(False),
                set_temporarily(self, "_gradsum_has_finished_training", False),
            ):
                push()  # which calls the callbacks, and saves with save_on_each_node
        push = partial(SavingTrainer.push_to_hub, self, *args, **kwargs)
        return self.__run_once(leader, "push_to_hub", Path(self.args.output_dir), push)

    def _gradsum_around_save_checkpoint(self, save: Callable[[], None]) -> None:
        if self.elastic_run is not None:
            with self.__hold_turn():
                self.elastic_run.saver.save_checkpoint(save)
        elif find_leader(self.__client) in self.__node.ranks:
            self.__take_turn(save)

    def __find_leader_to_await(self) -> Leader | None:
        return follow_leader(self.__client) if self._gradsum_has_finished_training else None

    def __take_turn(self, call: Callable[[], Any]) -> Any:
        with self.__hold_turn(), self.leadership.write_on(self.__node.ranks[0]):
            return call()

    @contextmanager
    def __hold_turn(self) -> Iterator[None]:
        before, self.__has_turn = self.__has_turn, True
        try:
            yield
        finally:
            self.__has_turn = before

    def __run_once(
        self, leader: Leader, kind: str, directory: Path, call: Callable[[], Any]
    ) -> Any:
        name = leader.name_call(kind)
        turn = leader.stand_by(name, self.__node.ranks)
        if turn is Turn.DONE:
            self.__log_place(_SAVED, leader.find_rank(), directory)
            return None
        if turn is not Turn.LEADS:
            return self.__stand_in(turn, kind, directory, call)
        result = self.__take_turn(call)
        self.__log_place(_SAVED, self.__node.rank, directory)
        if isinstance(result, Future):  # an upload in the background
            result.add_done_callback(lambda _: leader.complete_call(name))
        else:
            leader.complete_call(name)
        return result

    def __stand_in(self, turn: Turn, kind: str, directory: Path, call: Callable[[], Any]) -> Any:
        node, settings = self.__node, self.__client.session.settings
        siblings = self.__client.features.get(NodeStore)
        try:
            siblings.gather(kind, None, settings.lease)
        except StallTimeout:  # the script calls it on one rank, or the others saw the leader finish
            if self.is_fsdp_enabled or node.local_rank:
                return None
            siblings = NodeStore(HashStore(), node._replace(size=1), settings.lease)
        step = self.state.global_step
        with claim_on_node(siblings, directory, step, lambda: False, settings.evict_after) as claim:
            if claim is None:  # another node has written on this disk
                self.__log_place(_SAVED, node.rank, directory)
                return None
            if not node.local_rank:
                text = "node %d runs %s() for %s, since the leader may not have completed it"
                _LOG.warning(text, node.number, kind, directory)
            self.__stands_in = turn
            try:
                result = self.__take_turn(call)
            finally:
                self.__stands_in = None
        self.__log_place(_SAVED, node.rank, directory)
        return result
