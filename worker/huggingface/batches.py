"""Deals the micro-batches of the job at its full size to the ranks that it has now.

A micro-batch has the same samples on any number of nodes, since padding and mean losses depend on
them. All ranks run equally many: one that has too few repeats another, as a *filler*.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import chain, islice, pairwise
from typing import Any, NamedTuple

import torch
from accelerate.data_loader import BatchSamplerShard, IterableDatasetShard, SeedableRandomSampler
from accelerate.utils import send_to_device
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SequentialSampler
from transformers.trainer_pt_utils import LengthGroupedSampler

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.feeds import LOADER_OPTIONS, load_in_order
from gradsum.worker.elastic.sample_stream import ElasticStream
from gradsum.worker.huggingface.refusals import refuse
from gradsum.worker.session.loader_signals import shield_loaders


class Step(NamedTuple):
    """The sizes of one optimizer step on all ranks together."""

    samples: int
    batches: int
    ends_epoch: bool
    own: range  # the numbers of this rank's micro-batches; fillers have those from ``batches`` on


class _Order:
    """The indices of a stock sampler, which depend only on the seed and the epoch.

    Attributes:
        grouping: An epoch that has begun with another batch size, and that size. Grouping by
            length depends on it.
    """

    def __init__(self, sampler: Any, seed: int) -> None:
        if type(sampler) is SeedableRandomSampler:
            sampler = RandomSampler(sampler.data_source, sampler.replacement, len(sampler))
        if type(sampler) not in (RandomSampler, SequentialSampler, LengthGroupedSampler):
            refuse(f"the sampler {type(sampler).__name__}")
        self._sampler, self._seed, self._epoch = sampler, seed, 0
        self.is_grouped = type(sampler) is LengthGroupedSampler
        self.grouping: list[int] | None = None

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __iter__(self) -> Iterator[int]:
        sampler = copy.copy(self._sampler)
        sampler.generator = torch.Generator().manual_seed(self._seed + self._epoch)
        if self.grouping is not None and self.grouping[0] == self._epoch:
            sampler.batch_size = self.grouping[1]
        return iter(list(sampler))


class Batches:
    """The training data of a Trainer.

    Attributes:
        source: The position in the data, which is a part of the State.
        width: The samples of one micro-batch on each of the full job's ranks.
        view: A loader of one such rank, which the Trainer and callbacks only inspect.
    """

    def __init__(self, client: Client, trainer: Any, stock: Any, workers: int) -> None:
        self._client, self._args = client, trainer.args
        args, rank, size = trainer.args, client.session.rank, trainer.args.train_batch_size
        options = {name: getattr(stock, name) for name in LOADER_OPTIONS}
        if stock.worker_init_fn is not None:
            options["worker_init_fn"] = partial(stock.worker_init_fn, rank=rank)
        self._stock, self._dataset = stock, trainer.train_dataset
        self._order: _Order | None = None
        if isinstance(self._dataset, IterableDataset):
            self.source = ElasticStream(self._dataset)
            self._loader = DataLoader(self.source, size, **options)
        else:
            whole = getattr(stock.batch_sampler, "batch_sampler", stock.batch_sampler)
            seed = args.seed if args.data_seed is None else args.data_seed
            self._whole, self._order = whole, _Order(getattr(whole, "sampler", whole), seed)
            self.source = ElasticStream(self._order)
            self._loader = DataLoader(stock.dataset, size, **options)
        if self._loader.num_workers:
            shield_loaders()
        self.resize(workers)
        self._steps: deque[Step] = deque()
        self._loaded: Iterator[Any] = iter(())
        self._loaded_for: object = None

    def resize(self, workers: int) -> None:
        """Set the job's full size, before the first step."""
        args, stock, rank = self._args, self._stock, self._client.session.rank % workers
        size = args.train_batch_size
        view = partial(
            DataLoader, collate_fn=lambda rows: send_to_device(stock.collate_fn(rows), args.device)
        )
        if self._order is None:
            place = args.dataloader_drop_last, workers, rank
            self.view = view(IterableDatasetShard(self._dataset, size, *place), size)
        else:
            shard = BatchSamplerShard(self._whole, workers, rank)
            self.view = view(stock.dataset, batch_sampler=shard)
        self.width = size * workers

    @property
    def is_grouped(self) -> bool:
        """Whether samples are grouped by length."""
        return self._order is not None and self._order.is_grouped

    def describe_grouping(self) -> list[int] | None:
        """Return what ``restore_grouping`` needs to repeat the order of the current epoch."""
        grouping = self._order.grouping if self._order else None
        return grouping if grouping and grouping[0] == self.source.position[0] else None

    def restore_grouping(self, grouping: list[int] | None) -> None:
        """Keep the order with which an epoch has begun. The position must be loaded afterwards."""
        if self._order and self.is_grouped and grouping != self._order.grouping:
            self._order.grouping = grouping
            self.source.set_epoch(self.source.position[0] + 1)  # which drops what it has read

    def load_step(self) -> tuple[Step, list[Any]]:
        """Return the next step, and this rank's micro-batches of it."""
        epoch, cursor = self.source.position
        if self._loaded_for != (wanted := (epoch, self.source.share)):
            self._loaded_for, self._steps = wanted, deque()
            if hasattr(self._loader.dataset, "set_epoch"):
                self._loader.dataset.set_epoch(epoch)
            self._loaded = load_in_order(self._loader, self._plan_batches(self._steps))
        for first in self._loaded:
            step = self._steps.popleft()
            return step, [first, *islice(self._loaded, len(step.own) - 1)]
        if not cursor:
            raise UsageError(
                f"the train_dataset has no batch in epoch {epoch}",
                hint=f"a stream must restart; dataloader_drop_last needs {self.width} samples",
            )
        self.source.set_epoch(epoch + 1)  # the checkpoint was saved with other data or batches
        return self.load_step()

    def _plan_batches(self, steps: deque[Step]) -> Iterator[list[Any]]:
        args, (place, ranks) = self._args, self.source.share
        size, unit = args.train_batch_size, self.width if args.dataloader_drop_last else 1
        read = self.source.read_steps(self.width * args.gradient_accumulation_steps)
        kept = (rows[: len(rows) // unit * unit] for rows in read if len(rows) >= unit)
        for rows, following in pairwise(chain(kept, [[]])):
            parts = [rows[start : start + size] for start in range(0, len(rows), size)]
            own = range(place, -(-len(parts) // ranks) * ranks, ranks)
            steps.append(Step(len(rows), len(parts), not following, own))
            yield from (parts[number % len(parts)] for number in own)
