"""Loads what ``State.batches`` yields from a sampler or stream, with or without a global batch."""

from __future__ import annotations

import io
import pickle  # noqa: TID251 (only between a process and its own children)
import weakref
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, Dataset, IterableDataset

from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.global_batch import Accumulator, GlobalBatch, split_batch
from gradsum.worker.elastic.sample_stream import ElasticStream
from gradsum.worker.elastic.sampler import ElasticSampler, sampler_of
from gradsum.worker.steps.parts import Parts

Source = ElasticSampler | ElasticStream

_STREAM_HINT = (
    "wrap the whole dataset in gradsum.ElasticStream, pass that to the DataLoader and the State, "
    "and iterate with state.batches(loader)"
)
LOADER_OPTIONS = """num_workers collate_fn pin_memory timeout worker_init_fn generator
    multiprocessing_context prefetch_factor persistent_workers pin_memory_device""".split()


class _Samples(Dataset[Any]):
    """Passes a stream's samples, which take the place of indices, on to ``collate_fn``."""

    def __getitem__(self, sample: Any) -> Any:
        return sample


class _Pickler(pickle.Pickler):
    """Writes a view of a tensor without the rest of its storage."""

    def reducer_override(self, value: Any) -> Any:
        return value.clone().__reduce_ex__(4) if type(value) is torch.Tensor else NotImplemented


class _ByValue:
    """A sample on its way to a loader's process, where each tensor would take a file descriptor."""

    def __init__(self, sample: Any) -> None:
        _Pickler(buffer := io.BytesIO()).dump(sample)
        self._data = buffer.getvalue()

    def __reduce__(self) -> Any:
        return pickle.loads, (self._data,)


class _Order:
    """A sampler whose items can be replaced while its loader keeps its processes."""

    items: Iterable[Any] = ()

    def __iter__(self) -> Iterator[Any]:
        items, self.items = self.items, ()
        yield from items


_loaders: weakref.WeakKeyDictionary[Any, tuple[DataLoader[Any], _Order]]
_loaders = weakref.WeakKeyDictionary()


def load_in_order(loader: DataLoader[Any], batches: Iterable[list[Any]]) -> Iterator[Any]:
    """Load these batches with the dataset and options of ``loader``."""
    if loader not in _loaders or not loader.persistent_workers:
        order, options = _Order(), {name: getattr(loader, name) for name in LOADER_OPTIONS}
        is_batched = loader.batch_sampler is not None
        options |= (
            {"batch_sampler": order} if is_batched else {"sampler": order, "batch_size": None}
        )
        dataset = _Samples() if isinstance(loader.dataset, ElasticStream) else loader.dataset
        _loaders[loader] = DataLoader(dataset, **options), order
    ordered, order = _loaders[loader]
    if loader.num_workers and isinstance(loader.dataset, ElasticStream):
        batches = (list(map(_ByValue, batch)) for batch in batches)
    order.items = chain.from_iterable(batches) if loader.batch_sampler is None else batches
    return iter(ordered)


class Feed:
    """The batches of one call of ``State.batches``.

    Attributes:
        source: The part of the State that records the progress.
        size: The loader's batch size.
        is_planned: Whether the batches are put together here, and not by the loader's sampler.
    """

    def __init__(
        self, client: Client, parts: Parts, loader: DataLoader[Any], global_batch: int | None
    ) -> None:
        self._client, self._loader = client, loader
        self._total = None if global_batch is None else require_int(global_batch, "global_batch", 1)
        self.source: Source
        dataset = getattr(loader, "dataset", None)
        if isinstance(dataset, ElasticStream):
            kind, self.source, self.size = "stream", dataset, loader.batch_size or 1
        elif isinstance(dataset, IterableDataset):
            raise UsageError("the loader's IterableDataset cannot be divided", hint=_STREAM_HINT)
        else:
            kind, (self.source, self.size) = "sampler", sampler_of(loader)
        if not any(part is self.source for part in parts.values()):
            raise UsageError(
                f"the loader's {kind} is not a part of this State",
                hint=f"pass it as State({kind}={kind}, ...)",
            )
        self.is_planned = kind == "stream" or global_batch is not None
        if self.is_planned:
            _require_plain_loader(loader)
        self._drop_last = bool(getattr(loader.batch_sampler, "drop_last", False))
        self._accumulator = None if global_batch is None else Accumulator(client, parts)

    def close(self) -> None:
        """Stop checking the training loop."""
        if self._accumulator is not None:
            self._accumulator.close()

    def load_batches(self, epoch: int) -> Iterator[tuple[Any, int]]:
        """Start loading the rest of an epoch. Each batch comes with its argument of ``advance``."""
        source = self.source
        source.set_epoch(epoch)
        if isinstance(source, ElasticSampler):
            source.set_layout(self.size, self._total, self._drop_last)
        if not self.is_planned:
            return ((batch, self.size) for batch in self._loader)
        steps: deque[tuple[int, list[float]]] = deque()
        loaded = load_in_order(self._loader, self._plan_batches(steps))
        return self._group_batches(loaded, steps)

    def is_exhausted(self) -> bool:
        """Return whether the epoch has no batch left."""
        if isinstance(self.source, ElasticSampler) and not self.is_planned:
            return not self.source.count_remaining()
        return next(self._plan_batches(deque()), None) is None

    def end_batch(self) -> None:
        """Raise UsageError if the loop has used only a part of a global batch."""
        if self._accumulator is not None:
            self._accumulator.end_batch()

    def _plan_batches(self, steps: deque[tuple[int, list[float]]]) -> Iterator[list[Any]]:
        """Yield this rank's micro-batches, and append each step's size and weights to ``steps``."""
        place, ranks = self.source.share
        total = self._total or self.size * ranks
        least = total if self._drop_last else 1 if self._total else ranks
        for samples in self.source.read_steps(total):
            if len(samples) >= least:
                parts = split_batch(samples, place, ranks, self.size)
                steps.append((len(samples), [part.weight for part in parts]))
                yield from (part.samples for part in parts)

    def _group_batches(
        self, loaded: Iterator[Any], steps: deque[tuple[int, list[float]]]
    ) -> Iterator[tuple[Any, int]]:
        for batch in loaded:
            count, weights = steps.popleft()
            if self._accumulator is not None:
                parts = list(zip([batch, *islice(loaded, len(weights) - 1)], weights, strict=True))
                batch = self._accumulator.batch = GlobalBatch(self._accumulator, parts)
            yield batch, count


def _require_plain_loader(loader: DataLoader[Any]) -> None:
    for given, plain in (loader, DataLoader), (loader.batch_sampler, BatchSampler):
        if given is not None and type(given).__iter__ is not plain.__iter__:
            raise UsageError(
                f"global_batch and ElasticStream would bypass {type(given).__name__}.__iter__",
                hint="use a plain DataLoader with batch_size=",
            )


def warn_if_stream(client: Client, name: str, part: object) -> None:
    """Warn if an undivided part of a State holds a position in a stream."""
    dataset = part.dataset if isinstance(part, DataLoader) else part
    if client.session.elastic and isinstance(dataset, IterableDataset):
        client.warn_of_result_once(
            "the State's part %r is an IterableDataset that is not divided again when ranks "
            "change, so a rank that joins may repeat samples: %s",
            name,
            _STREAM_HINT,
        )
