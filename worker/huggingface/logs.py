"""Replaces what a Trainer has measured on its node with the values of the whole job."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from transformers.trainer_utils import speed_metrics

from gradsum.worker.calls.client import Client
from gradsum.worker.features.nodes import Node
from gradsum.worker.huggingface.progress import Progress


class JobLogs:
    """Corrects the Trainer's dictionaries of logs and metrics in place."""

    def __init__(self, client: Client, node: Node, trainer: Any, progress: Progress) -> None:
        self._client, self._node, self._trainer, self._progress = client, node, trainer, progress
        self._unlogged = 0  # micro-batches of this rank

    def add_step(self, loss: float, own_batches: int) -> None:
        """Count the job's loss of one step, to which this rank contributed ``own_batches``."""
        sums = self._progress.sums
        sums.update(loss=loss, losses=1, train_loss=loss, train_losses=1)
        self._unlogged += own_batches

    def set_loss(self, logs: dict[str, Any]) -> None:
        """Set the mean loss since the last call."""
        sums = self._progress.sums
        logs["loss"] = sums.pop("loss", math.nan) / sums.pop("losses", 1)

    def set_summary(self, logs: dict[str, Any]) -> None:
        """Set the loss and the speed of the whole call of ``train()``."""
        sums = self._progress.sums
        logs["train_loss"] = sums["train_loss"] / max(1, sums["train_losses"])
        logs.update(speed_metrics("train", self._progress.start, sums["samples"], sums["steps"]))

    def set_token_counts(self, logs: dict[str, Any]) -> None:
        """Set the token counts of TRL's trainers."""
        if any(base.__module__.startswith("trl.") for base in type(self._trainer).__mro__):
            names = logs.keys() & {"num_tokens", "eval_num_tokens"}
            self._replace(logs, dict.fromkeys(names, self._progress.sums["unpadded"]))

    def average(self, logs: dict[str, Any]) -> None:
        """Replace numbers that differ between nodes, as TRL's do, with their mean. Collective."""
        found = self._gather_numbers(logs)
        self._unlogged = 0
        means = {}
        for key in logs:
            pairs = [(each[key], weight) for each, weight in found if weight and key in each]
            if any(value != logs[key] for value, _ in pairs):
                total = sum(value * weight for value, weight in pairs)
                means[key] = total / sum(weight for _, weight in pairs)
        self._replace(logs, means)

    def share_metrics(self, metrics: dict[str, Any]) -> None:
        """Give all nodes the evaluation metrics of the lowest one. Collective."""
        lowest, _ = self._gather_numbers(metrics)[0]
        metrics.update(lowest)

    def _replace(self, logs: dict[str, Any], values: dict[str, float]) -> None:
        for entry in (logs, *self._trainer.state.log_history[-1:]):
            entry.update(values)

    def _gather_numbers(self, values: dict[str, Any]) -> list[tuple[dict[str, float], int]]:
        """Return each node's numbers, with the micro-batches that they stand for."""
        numbers = {}
        for key, value in values.items():
            if isinstance(value, np.number):
                value = value.item()
            if type(value) in (int, float):
                numbers[key] = value
        offer = None if self._node.local_rank else (numbers, self._unlogged)
        found = self._client.session.gather("Trainer's metrics", offer)
        return [found[rank] for rank in sorted(found) if found[rank]]
