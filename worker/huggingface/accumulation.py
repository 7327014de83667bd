"""Runs a rank's micro-batches so that the gradient is that of the job at its full size.

Each micro-batch sees the accumulation steps and a node's mean token count of the full job, so its
loss keeps its scale. ``Accelerator.backward`` then divides by the full size over the current one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer

from gradsum.worker.huggingface.batches import Step
from gradsum.worker.public.api import push_pull


@contextmanager
def set_temporarily(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Give an attribute another value inside a block."""
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def sum_numbers(name: str, numbers: list[float]) -> list[float]:
    """Sum numbers over the live ranks, without using the device."""
    tensor = torch.tensor(numbers, dtype=torch.float64, device="cpu")
    return push_pull(tensor, average=False, name=f"Trainer/{name} x{len(numbers)}").tolist()


class FullSizeLoss(Trainer):  # type: ignore[misc]
    """Makes the stock loss that of the full job, also if the model ignores the token count."""

    def compute_loss(
        self, model: Any, inputs: Any, return_outputs: bool = False, num_items_in_batch: Any = None
    ) -> Any:
        run, items = self.elastic_run, num_items_in_batch
        is_scaled = items is not None and self.args.average_tokens_across_devices
        if not (run and run.accumulation and is_scaled and model.training):
            return super().compute_loss(model, inputs, return_outputs, items)
        nodes = run.workers / self.args.world_size
        result = super().compute_loss(model, inputs, return_outputs, items * nodes)
        return (result[0] * nodes, result[1]) if return_outputs else result * nodes


class Accumulation:
    """One optimizer step on this rank. Creating it is collective.

    Attributes:
        sizes: The step's operations, tokens, and tokens without padding, on all ranks together.
    """

    def __init__(
        self, trainer: Any, step: Step, batches: list[Any], workers: int, ranks: int
    ) -> None:
        self._trainer, self.step, self._workers, self._ranks = trainer, step, workers, ranks
        self._queue = list(zip(step.own, batches, strict=True))
        self._calls = trainer.args.gradient_accumulation_steps  # that the Trainer has yet to make
        self._losses: list[torch.Tensor] = []
        sums, args = [0.0] * (4 + workers), trainer.args
        for number, batch in self._queue:
            with set_temporarily(args, "average_tokens_across_devices", False):
                _, items = Trainer.get_batch_samples(trainer, iter([batch]), 1, torch.device("cpu"))
            if number < step.batches:
                for index, size in enumerate((1, *self._measure_batch(batch))):
                    sums[index] += size
                sums[4 + number % workers] += 0 if items is None else float(items)
        sums = sum_numbers("sizes", sums)
        self.sizes, counts = sums[1:4], sums[4:]
        if args.average_tokens_across_devices or sums[0] < step.batches:  # or a node was lost
            mean = max(sum(counts), 1) * step.batches / max(sums[0], 1) / workers
            factor = args.world_size if args.average_tokens_across_devices else 1
            counts = [mean * factor] * workers  # the Trainer multiplies the loss by that factor
        self._counts = None if items is None else counts

    def _measure_batch(self, batch: Any) -> tuple[float, int, int]:
        name = getattr(self._trainer.model, "main_input_name", "input_ids")
        tokens = batch[name].numel() if name in batch and torch.is_tensor(batch[name]) else 0
        mask = batch["attention_mask"] if "attention_mask" in batch else None
        unpadded = int(mask.sum()) if torch.is_tensor(mask) else tokens
        return float(self._trainer.floating_point_ops(batch)), tokens, unpadded

    def run_batches(self, training_step: Callable[..., Any], replica: Any) -> torch.Tensor:
        """Answer one call of ``training_step``. The last one runs all remaining micro-batches."""
        trainer, accelerator = self._trainer, self._trainer.accelerator
        trainer.current_gradient_accumulation_steps = self.step.batches / self._workers
        self._calls -= 1
        loss = torch.zeros((), device=trainer.args.device)
        for _ in range(self._count_due_batches()):
            number, batch = self._queue.pop(0)
            is_real, items = number < self.step.batches, None
            if self._counts is not None:
                count = self._counts[number % self._workers] or 1.0
                items = torch.full((), count, dtype=torch.float32, device=loss.device)
            divisor = self._workers / self._ranks if is_real else math.inf
            accelerator.sync_gradients = not self._queue
            with set_temporarily(accelerator, "gradient_accumulation_steps", divisor):
                with self._defer_sums(replica) if self._queue else nullcontext():
                    inputs = send_to_device(batch, loss.device, accelerator.non_blocking)
                    loss = training_step(inputs, items)
            if is_real:
                self._losses.append(loss)
        return loss

    def _count_due_batches(self) -> int:
        if not self._calls:
            return len(self._queue)
        return 1 if len(self._queue) > self._calls else 0

    def read_losses(self) -> list[float]:
        """Return the losses to log: those of this rank's micro-batches so far, without fillers."""
        if not self._losses:
            return []
        losses: list[float] = torch.stack(self._losses).flatten().tolist()
        if self._trainer.args.logging_nan_inf_filter:
            return [loss for loss in losses if math.isfinite(loss)]
        return losses

    def _defer_sums(self, replica: Any) -> AbstractContextManager[Any]:
        """Return ``no_sync()``, unless FSDP would then need more memory than in the full job."""
        accelerator, context = self._trainer.accelerator, nullcontext()
        if isinstance(replica, DistributedDataParallel):  # Accelerate ignores one of a single rank
            return context if replica.static_graph else replica.no_sync()
        defers = self._trainer.args.gradient_accumulation_steps > 1
        defers &= not accelerator.gradient_state.plugin_kwargs.get("sync_each_batch")
        return accelerator.no_sync(replica) if defers and not self._calls else context
