"""What a node that joins receives of a Trainer, besides its model, optimizer and scheduler."""

from __future__ import annotations

import json
import time
import uuid
from collections import Counter
from typing import Any, cast

import torch
from transformers.trainer_callback import ExportableState

from gradsum.errors import MismatchError
from gradsum.worker.elastic.sample_stream import digest_samples
from gradsum.worker.huggingface.resizing import adopt_size


def _require_same(name: str, here: Any, there: Any) -> None:
    if here != there:
        raise MismatchError(
            f"{name} is {here} here, but {there} in the job",
            hint="give all nodes the same data, arguments and output_dir, and start a job "
            "for each call of train()",
        )


def digest_dataset(data: Any) -> str:
    """Return a hash of the first samples, or "" if reading them might run random transforms."""
    data = [data.with_format(None)[:4]] if hasattr(data, "train_test_split") else data
    data = data.indices if isinstance(data, torch.utils.data.Subset) else data
    if not isinstance(data, list):
        return ""
    digest = digest_samples(data[:4])
    return digest if digest == digest_samples(data[:4]) else ""  # a subclass may transform


class Progress:
    """The ``TrainerState``, the states of the callbacks, and the job's sums for logging.

    Attributes:
        name: Identifies the training run, also after it has been resumed.
        layout: What must be equal on all nodes, by its name in errors.
        due: What the step of an unplanned checkpoint has left undone, until the job has done it.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.name, self.start = uuid.uuid4().hex, time.time()
        self.sums = cast(dict[str, float], Counter())
        self.layout: dict[str, Any] = {}
        self.due: list[str] | None = None
        self._has_own_scheduler = trainer.lr_scheduler is not None
        self.data = digest_dataset(trainer.train_dataset)

    def _require_same_data(self, digest: str) -> None:
        if digest and self.data and digest != self.data:
            raise MismatchError(
                "train_dataset begins with other samples here than in the job, so samples would "
                "be repeated or skipped",
                hint="give all ranks the whole dataset, and give a seed to shuffle(), "
                "train_test_split() and whatever else builds it at random",
            )

    def _group_exportable(self) -> dict[str, list[Any]]:
        """Return the callbacks by class. The Trainer reorders those that it restores."""
        groups: dict[str, list[Any]] = {}
        for each in self._trainer.callback_handler.callbacks:
            if isinstance(each, ExportableState):
                groups.setdefault(type(each).__name__, []).append(each)
        return groups

    def _describe_callbacks(self) -> dict[str, list[dict[str, Any]]]:
        groups = self._group_exportable()
        return {name: list(map(self._describe_callback, group)) for name, group in groups.items()}

    def _describe_callback(self, callback: Any) -> dict[str, Any]:
        description = {"attributes": callback.state().get("attributes", {})}
        if self._trainer.args.restore_callback_states_from_checkpoint:
            description["args"] = _read_arguments(callback)  # which may be a checkpoint's
        return description

    def restore_callbacks(self, states: dict[str, Any]) -> None:
        """Give the callbacks their attributes, from states by class as in a checkpoint."""
        for name, group in self._group_exportable().items():
            found = states.get(name, [])
            # For several callbacks of one class, each save appends to a list.
            found = found[-len(group) :] if isinstance(found, list) else [found]
            for callback, state in zip(group, found, strict=False):
                vars(callback).update(state.get("attributes", {}))

    def _receive_callbacks(self, states: dict[str, list[dict[str, Any]]]) -> None:
        groups = self._group_exportable()
        here = sorted(name for name, group in groups.items() for _ in group)
        there = sorted(name for name, group in states.items() for _ in group)
        _require_same("the list of callbacks with a state", here, there)
        for name, group in groups.items():
            for callback, state in zip(group, states[name], strict=True):
                own = _read_arguments(callback)
                for key, value in state.get("args", {}).items():
                    if key in vars(callback) and own.get(key) != value:
                        setattr(callback, key, value)
        self.restore_callbacks(states)

    def _receive_size(self, workers: int) -> None:
        trainer = self._trainer
        if trainer.elastic_workers or workers == trainer.elastic_run.workers:
            return
        steps = adopt_size(trainer, workers, has_own_scheduler=self._has_own_scheduler)
        self.layout |= {"elastic(workers=)": workers, "max_steps": steps}

    def state_dict(self) -> dict[str, Any]:
        state = {k: v for k, v in vars(self._trainer.state).items() if not k.startswith("is_")}
        return {
            "layout": self.layout,
            "data": self.data,
            "trained": [p.requires_grad for p in self._trainer.model.parameters()],
            "state": json.dumps(state, default=lambda x: getattr(x, "tolist", x.__str__)()),
            "callbacks": self._describe_callbacks(),
            "size": self._trainer.elastic_run.workers,
            "grouping": self._trainer.elastic_run.batches.describe_grouping(),
            "due": self.due,
            "own": (self.name, time.time() - self.start, self.sums),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._receive_size(state_dict["size"])
        for name, value in self.layout.items():
            _require_same(name, value, state_dict["layout"][name])
        self._require_same_data(state_dict["data"])
        for p, trains in zip(self._trainer.model.parameters(), state_dict["trained"], strict=True):
            p.requires_grad_(trains)
        vars(self._trainer.state).update(json.loads(state_dict["state"]))
        self._receive_callbacks(state_dict["callbacks"])
        self._trainer.elastic_run.batches.restore_grouping(state_dict["grouping"])
        self.due = state_dict["due"]
        self.name, seconds, sums = state_dict["own"]
        self.start, self.sums = time.time() - seconds, cast(dict[str, float], Counter(sums))


def _read_arguments(callback: Any) -> dict[str, Any]:
    """Return a callback's arguments as a checkpoint has them, with enums as plain values."""
    text = json.dumps(callback.state().get("args", {}), default=lambda value: type(value).__name__)
    arguments: dict[str, Any] = json.loads(text)
    return arguments
