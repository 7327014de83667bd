"""Calls a Trainer's callbacks in a job whose process zero changes."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from typing import Any

from transformers import PrinterCallback, ProgressCallback, TrainerControl
from transformers.trainer_callback import CallbackHandler

from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.elastic.arrival import Received
from gradsum.worker.data_parallel.elastic.leader import find_leader
from gradsum.worker.steps.parts import Parts


class _WatchedFalse(int):
    """A false value that records whether it has been tested."""

    was_tested = False

    def __bool__(self) -> bool:
        self.was_tested = True
        return False

    def was_used_by(self, callback: Any) -> bool:
        return self.was_tested or any(value is self for value in vars(callback).values())


def _is_reporter(callback: Any) -> bool:
    modules = (base.__module__ for base in type(callback).__mro__)
    is_tracker = any(name.startswith("transformers.integrations") for name in modules)
    return is_tracker or type(callback) in (PrinterCallback, ProgressCallback)


class Callbacks(CallbackHandler):  # type: ignore[misc]
    """Runs the progress bar and trackers on the leader only, and passes all events to the run.

    A new leader repeats ``on_train_begin`` for them, and for each callback that asked there whether
    it is on process zero: it has yet to open its files.
    """

    def __init__(self, client: Client, trainer: Any) -> None:
        self.__dict__.update(vars(trainer.callback_handler))
        self._client, self._trainer = client, trainer
        self._waiting: list[Any] = []
        self._leads = False

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if (run := self._trainer.elastic_run) is not None:
            run.begin_event(event, kwargs)
        if begins := event == "on_train_begin":
            self._waiting, self._leads = [], False
        self.follow_leader()
        for callback in self.callbacks:
            zero = _WatchedFalse()
            state.is_world_process_zero = self._leads or (begins and zero)
            if not (is_withheld := not self._leads and _is_reporter(callback)):
                control = self._call(callback, event, args, state, control, **kwargs)
            state.is_world_process_zero = self._leads
            if begins and (is_withheld or zero.was_used_by(callback)):
                self._waiting.append(callback)
        if event == "on_train_end":  # a later leader only evaluates or saves
            self._waiting = [each for each in self._waiting if type(each) is not ProgressCallback]
        if run is not None:
            run.end_event(event, control)
        return control

    def follow_leader(self) -> None:
        """Start or stop reporting if the leader has changed."""
        trainer, led = self._trainer, self._leads
        self._leads = find_leader(self._client) == self._client.session.rank
        if led and not self._leads:
            for callback in self.callbacks:
                if isinstance(callback, ProgressCallback) and callback.training_bar is not None:
                    callback.training_bar.close()
                    self._waiting.append(callback)
        trainer.state.is_world_process_zero = self._leads
        if self._leads and trainer.args.push_to_hub and trainer.hub_model_id is None:
            trainer.init_hf_repo()
        while self._leads and self._waiting:
            self._start_late(self._waiting.pop(0))

    def _start_late(self, callback: Any) -> None:
        """Repeat ``on_train_begin``, and undo what it resets of the training so far."""
        trainer = self._trainer
        kept = {} if _is_reporter(callback) else dict(vars(callback))
        trained = [(p, p.requires_grad) for p in trainer.model.parameters()]
        parts = Parts({n: getattr(trainer, n) for n in ("model", "optimizer", "lr_scheduler")})
        before = Received(parts)
        self._call(callback, "on_train_begin", trainer.args, trainer.state, TrainerControl())
        before.restore(parts, self._client.session.rank, "repeated on_train_begin", "all ranks")
        for parameter, requires_grad in trained:
            parameter.requires_grad_(requires_grad)
        for name, value in kept.items():
            if value is not False and not isinstance(value, _WatchedFalse | None):
                setattr(callback, name, value)

    def _call(self, callback: Any, *arguments: Any, **kwargs: Any) -> Any:
        single = copy.copy(self)
        single.callbacks = [callback]
        run = self._trainer.elastic_run  # a callback may log or evaluate on one node alone
        with run.phases.enter_callback() if run else nullcontext():
            return CallbackHandler.call_event(single, *arguments, **kwargs)
