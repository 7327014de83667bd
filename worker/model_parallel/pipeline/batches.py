"""Divides the batches of an epoch between pipelines whose number may change after any step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Protocol

from torch.utils.data import BatchSampler, DataLoader

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import copy_loader
from gradsum.worker.elastic.sampler import sampler_of
from gradsum.worker.model_parallel.pipeline.microbatches import Microbatches, map_tensors


class _Pipeline(Protocol):
    """The part of ``Pipeline`` that the division of batches depends on."""

    replica: int
    replicas: int

    def register_step_hook(self, hook: Callable[[], None], *, prepend: bool) -> Any: ...


class EpochBatches:
    """Iterates over one pipeline's part of each global batch; see ``Pipeline.batches``.

    Args:
        replicas: The number of the loader's batches in a global batch, or None for one for each
            current pipeline.
    """

    def __init__(self, pipe: _Pipeline, loader: DataLoader[Any], replicas: int | None) -> None:
        self._sampler, self._batch_size = sampler_of(loader)
        if type(loader.batch_sampler) is not BatchSampler or not getattr(loader, "in_order", True):
            raise UsageError(
                "Pipeline.batches() needs a loader that returns batches of a fixed size in order",
                hint="use DataLoader(dataset, batch_size=..., sampler=sampler)",
            )
        self._sampler.review_early_length(pipe.replicas)
        self._drop_last = loader.batch_sampler.drop_last
        self._pipe, self._loader, self._replicas = pipe, loader, replicas
        self._pending = 0  # the samples of the current global batch, until they are counted
        self._position = self._sampler.state_dict()

    def __iter__(self) -> Iterator[Any]:
        pipe, sampler = self._pipe, self._sampler
        # A checkpoint after the step, even from another hook, must include the step's samples.
        with pipe.register_step_hook(self._advance, prepend=True):
            while True:
                share, self._position = (pipe.replica, pipe.replicas), sampler.state_dict()
                for count, batch in self._load(*share):
                    self._pending = count
                    yield batch
                    self._advance()
                    was_loaded = sampler.state_dict() != self._position
                    if was_loaded or share != (pipe.replica, pipe.replicas):
                        break  # discards prefetched batches
                else:
                    sampler.set_epoch(sampler.state_dict()["epoch"] + 1)
                    return

    def _advance(self) -> None:
        if self._pending and self._sampler.state_dict() == self._position:
            self._sampler.advance(self._pending)
            self._position = self._sampler.state_dict()
        self._pending = 0

    def _load(self, replica: int, replicas: int) -> Iterator[tuple[int, Any]]:
        """Yield the size of each remaining global batch, and this pipeline's part of it."""
        size = self._batch_size * (self._replicas or replicas)
        self._sampler.set_layout(self._batch_size, size, self._drop_last)
        batches = list(self._sampler.read_steps(size))
        if self._drop_last:
            batches = [indices for indices in batches if len(indices) == size]
        # An empty part cannot be collated, so load one sample for it and remove that again.
        parts = [indices[replica::replicas] or indices[:1] for indices in batches]
        loader = copy_loader(self._loader, parts)
        for indices, batch in zip(batches, loader, strict=True):
            if replica < len(indices):
                yield len(indices), batch
            elif isinstance(batch, Microbatches):
                yield len(indices), Microbatches()
            else:
                yield len(indices), map_tensors(lambda _, t: t[:0] if t.ndim else t, batch)
