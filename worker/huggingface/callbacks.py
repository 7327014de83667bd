"""Calls a Trainer's callbacks in a job whose process zero changes."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from typing import Any

from transformers import ProgressCallback, TrainerControl
from transformers.trainer_callback import CallbackHandler

from gradsum.errors import GradsumError
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.arrival import Received
from gradsum.worker.elastic.leader import find_leader
from gradsum.worker.features.nodes import Node
from gradsum.worker.huggingface.accumulation import set_temporarily
from gradsum.worker.huggingface.trackers import is_reporter, reports_on_node
from gradsum.worker.steps.parts import Parts


class _WatchedFalse(int):
    """A false value that records whether it has been tested."""

    was_tested = False

    def __bool__(self) -> bool:
        self.was_tested = True
        return False

    def was_used_by(self, callback: Any) -> bool:
        return self.was_tested or any(value is self for value in vars(callback).values())


class Callbacks(CallbackHandler):  # type: ignore[misc]
    """Runs the progress bar and trackers on the leader only, and passes all events to the run.

    A subclass of a tracker runs on all ranks of the leader's node, since it may call collectives.
    A node that comes to lead repeats ``on_train_begin`` for these callbacks, and for each one that
    asked there whether it is on process zero: it has yet to open its files.
    """

    def __init__(self, client: Client, node: Node, trainer: Any) -> None:
        self.__dict__.update(vars(trainer.callback_handler))
        self._client, self._node, self._trainer = client, node, trainer
        self._waiting: list[Any] = []
        self._leader: int | None = None

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        run, writer = self._trainer.elastic_run, self._trainer.leadership.writer
        if run is not None:
            run.begin_event(event, kwargs)
        if event == "on_train_begin":
            self._waiting = []
            self.set_leader(find_leader(self._client))
        told = state.is_world_process_zero  # to the callback that has caused this event, if any
        self.follow_leader()
        is_zero = self._leader == self._node.rank
        if event == "on_save" and writer is not None:  # the leader may lack the checkpoint
            is_zero = writer == self._node.rank
            if writer in self._node.ranks:
                self._start_waiting(reporters=False)
        for callback in self.callbacks:
            if event == "on_train_begin" and self._leader not in self._node.ranks:
                control = self._begin_on_standby(callback, args, state, control, **kwargs)
            elif self._runs_here(callback):
                control = self._call(callback, is_zero, event, args, state, control, **kwargs)
        if isinstance(told, _WatchedFalse):
            state.is_world_process_zero = told
        if event == "on_train_end":  # a later leader only evaluates or saves
            self._waiting = [each for each in self._waiting if type(each) is not ProgressCallback]
        if run is not None:
            run.end_event(event, control)
        return control

    def follow_leader(self) -> None:
        """Start or stop reporting if this rank knows of a new leader, and can do so alone."""
        leader = self._leader if self._needs_agreement() else find_leader(self._client)
        self.set_leader(leader)

    def set_leader(self, leader: int | None) -> None:
        """Start or stop reporting, given the rank that leads."""
        trainer, rank = self._trainer, self._node.rank
        if self._leader == rank and leader != rank:
            for callback in self.callbacks:
                if isinstance(callback, ProgressCallback) and callback.training_bar is not None:
                    callback.training_bar.close()
                    self._waiting.append(callback)
        self._leader = leader
        trainer.state.is_world_process_zero = leader == rank
        is_rescue = trainer.elastic_run is not None and trainer.elastic_run.saver.is_announcing
        if trainer.args.push_to_hub and trainer.hub_model_id is None and not is_rescue:
            if trainer.leadership.is_process_zero() is True:
                trainer.init_hf_repo()
        if leader in self._node.ranks:
            self._start_waiting(reporters=True)

    def _needs_agreement(self) -> bool:
        """Return whether a new leader would run code that may call collectives of its node.

        The node's ranks learn of a loss at different times, so they then wait for ``set_leader``.
        """
        if self._node.size == 1 or self._trainer.elastic_run is None:
            return False
        if any(map(reports_on_node, self.callbacks)):
            return True
        return not all(map(is_reporter, self._waiting))

    def _runs_here(self, callback: Any) -> bool:
        if is_reporter(callback) and not reports_on_node(callback):
            return self._leader == self._node.rank
        return self._leader in self._node.ranks or not is_reporter(callback)

    def _begin_on_standby(
        self, callback: Any, args: Any, state: Any, control: Any, **kwargs: Any
    ) -> Any:
        """Call ``on_train_begin`` on a node that does not lead, and note whether to repeat it."""
        if is_reporter(callback):
            self._waiting.append(callback)
            return control
        zero = _WatchedFalse()
        control = self._call(callback, zero, "on_train_begin", args, state, control, **kwargs)
        if zero.was_used_by(callback):
            self._waiting.append(callback)
        return control

    def _start_waiting(self, *, reporters: bool) -> None:
        waiting, self._waiting = self._waiting, []
        for callback in waiting:
            if is_reporter(callback) and not reporters:
                self._waiting.append(callback)
            elif self._runs_here(callback):
                self._start_late(callback)

    def _start_late(self, callback: Any) -> None:
        """Repeat ``on_train_begin``, and undo what it resets of the training so far."""
        trainer = self._trainer
        kept = {} if is_reporter(callback) else dict(vars(callback))
        trained = [(p, p.requires_grad) for p in trainer.model.parameters()]
        parts = Parts({n: getattr(trainer, n) for n in ("model", "optimizer", "lr_scheduler")})
        before = Received(parts)
        is_zero, control = not self._node.local_rank, TrainerControl()
        with set_temporarily(trainer, "control", control):  # evaluate() would reset voted flags
            self._call(callback, is_zero, "on_train_begin", trainer.args, trainer.state, control)
        before.restore(parts, self._client.session.rank, "repeated on_train_begin", "all ranks")
        for parameter, requires_grad in trained:
            parameter.requires_grad_(requires_grad)
        for name, value in kept.items():
            if value is not False and not isinstance(value, _WatchedFalse | None):
                setattr(callback, name, value)

    def _call(
        self,
        callback: Any,
        is_zero: Any,
        event: str,
        args: Any,
        state: Any,
        control: Any,
        **kwargs: Any,
    ) -> Any:
        """Call one callback, and tell it whether it is on process zero."""
        single = copy.copy(self)
        single.callbacks = [callback]
        run = self._trainer.elastic_run  # a callback may log or evaluate on one node alone
        with (
            run.phases.enter_callback() if run else nullcontext(),
            self._trainer.leadership.fix_answer(is_zero),
            set_temporarily(state, "is_world_process_zero", is_zero),
        ):
            try:
                return CallbackHandler.call_event(single, event, args, state, control, **kwargs)
            except Exception as error:
                if not self._lacks_tracker(callback, error):
                    raise
                self._client.warn_once(
                    "%s.%s raised %r on rank %d, which does not report. The rest of that call "
                    "is skipped here, so a collective in it would hang on the other ranks: log "
                    "only under 'if state.is_world_process_zero'",
                    type(callback).__name__,
                    event,
                    error,
                    self._node.rank,
                )
                return control

    def _lacks_tracker(self, callback: Any, error: Exception) -> bool:
        """Return whether a subclass may have used a tracker that only the leader has opened."""
        if isinstance(error, GradsumError | RuntimeError):  # of the job, a device or a collective
            return False
        return bool(self._node.local_rank) and reports_on_node(callback)
