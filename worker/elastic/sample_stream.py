"""ElasticStream: divides an iterable dataset between ranks, even when they join and leave.

- Every rank reads the same sequence in its main process, and a cursor marks how far all have
  trained. So all ranks see the end at the same step, and no position lives in a loader's process.
- Samples are kept until they are trained, so a change of ranks reads nothing again.
- A new rank seeks to the last *mark*, a state dict of the dataset. It trusts a mark only if the
  same samples follow, which is not so after a shuffle buffer. Otherwise it reads from the start.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import logging
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, NoReturn

import numpy as np
import torch
from torch.utils.data import IterableDataset

from gradsum.errors import MismatchError, UsageError
from gradsum.integers import require_int
from gradsum.strict import warn_of_result
from gradsum.worker.steps.parts import Stateful
from gradsum.worker.tensors.serialization import encode
from gradsum.worker.tensors.wire_bytes import host_copy, wire_bytes

_LOG = logging.getLogger("gradsum.worker")
_MARK_INTERVAL: Final = 1024
_CHUNK: Final = 8
"""The samples that are read at once, and compared at the start and after a mark."""

_OTHER_SAMPLES: Final = (
    "the ElasticStream starts with other samples here than on another rank or in the checkpoint"
)
_SAME_ORDER: Final = (
    "give every rank the whole dataset, without split_dataset_by_node, shuffle it with a fixed "
    "seed, and move random transforms to collate_fn"
)

Mark = tuple[int, Any, str]
"""A position, the dataset's state dict there, and the digest of the next samples."""


def digest_samples(value: Any) -> str:
    """Return a hash of samples that is equal in all processes. Unknown objects count by type."""
    data: Any
    if isinstance(value, Mapping):
        data = "".join(sorted(map(digest_samples, value.items()))).encode()
    elif isinstance(value, list | tuple):
        data = "".join(map(digest_samples, value)).encode()
    elif isinstance(value, torch.Tensor) and value.layout == torch.strided:
        data = wire_bytes(host_copy(value))
    elif isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        data = value.tobytes()
    else:
        is_plain = isinstance(value, str | bytes | int | float)
        data = ascii(value if is_plain else type(value).__name__).encode()
    return hashlib.blake2b(data, digest_size=8).hexdigest()


class _Reader:
    """One pass over a dataset, with the samples from position ``start`` that have been read."""

    def __init__(self, dataset: Any, start: int = 0) -> None:
        self.start = start
        self.marks: list[Mark] = []
        self._dataset, self._iterator = dataset, iter(dataset)
        self._samples = list(islice(self._iterator, _CHUNK))
        self._has_ended = len(self._samples) < _CHUNK
        self.head = digest_samples(self._samples)

    def read_samples(self, first: int, count: int, trained: int) -> list[Any]:
        """Return up to ``count`` samples from ``first`` on, and forget those before ``trained``."""
        while True:
            dropped = min(trained - self.start, len(self._samples))
            del self._samples[:dropped]
            self.start += dropped
            while len(self.marks) > 1 and self.marks[1][0] <= trained:
                del self.marks[0]
            end = self.start + len(self._samples)
            if self._has_ended or end >= first + count:
                return self._samples[first - self.start : first - self.start + count]
            state = None if end % _MARK_INTERVAL else self._save_dataset()
            chunk = list(islice(self._iterator, _CHUNK))
            self._samples += chunk
            self._has_ended = len(chunk) < _CHUNK
            # Samples that look alike could not tell a wrong position from the right one.
            if state is not None and len(set(map(digest_samples, chunk))) > _CHUNK // 2:
                self.marks.append((end, state, digest_samples(chunk)))

    def _save_dataset(self) -> Any:
        if isinstance(self._dataset, Stateful):
            with contextlib.suppress(TypeError, UsageError):  # it cannot be sent
                encode(state := self._dataset.state_dict())
                return copy.deepcopy(state)
        return None


class ElasticStream(IterableDataset[Any]):
    """Wraps an iterable dataset so that ranks can join and leave without repeating a sample.

    Pass it to both the ``DataLoader`` and ``gradsum.State``, and iterate with
    ``state.batches(loader)``. Every rank reads the whole stream, so do expensive work in the
    loader's ``collate_fn``, which runs in its processes and only on this rank's samples.
    """

    def __init__(self, dataset: Iterable[Any]) -> None:
        """Create a stream that starts at epoch 0.

        Args:
            dataset: The entire stream, in the same order on all ranks. If it has ``set_epoch``,
                that is called before each epoch.

        Raises:
            TypeError: If it is an iterator, which cannot start again.
        """
        if isinstance(dataset, Iterator) and not isinstance(dataset, IterableDataset):
            raise TypeError("ElasticStream cannot restart an iterator: pass an IterableDataset")
        self.share = (0, 1)
        self._dataset: Any = dataset
        self._epoch = self._cursor = 0
        self._head: str | None = None  # the digest of the epoch's first samples
        self._mark: Mark | None = None  # from a checkpoint or another rank
        self._reader: _Reader | None = None

    def __iter__(self) -> NoReturn:
        raise UsageError(
            "an ElasticStream is iterated directly, so its position would not be recorded",
            hint="iterate with state.batches(loader)",
        )

    @property
    def position(self) -> tuple[int, int]:
        """The epoch, and how many of its samples all ranks together have trained."""
        return self._epoch, self._cursor

    def has_begun(self, epoch: int) -> bool:
        """Return whether ``epoch`` is the current one, and samples of it have been trained."""
        return self._epoch == epoch and self._cursor > 0

    def set_epoch(self, epoch: int) -> None:
        """Start an epoch, unless it is the current one. ``state.batches`` calls this."""
        if (epoch := require_int(epoch, "epoch")) != self._epoch:
            self._epoch, self._cursor = epoch, 0
            self._head = self._mark = self._reader = None

    def divide(self, place: int, ranks: int) -> None:
        """Repartition across ``ranks`` ranks, among which this rank has index ``place``."""
        self.share = (require_int(place, "place", 0), require_int(ranks, "ranks", 1))

    def advance(self, samples: int) -> None:
        """Record that all ranks together have trained another ``samples`` samples."""
        self._cursor += require_int(samples, "samples")

    def read_steps(self, size: int) -> Iterator[list[Any]]:
        """Yield the untrained samples of all ranks, ``size`` at a time."""
        reader, first = self._open_reader(), self._cursor
        while samples := reader.read_samples(first, size, self._cursor):
            yield samples
            first += len(samples)
        if not first:
            raise UsageError(
                f"the dataset of an ElasticStream has no samples in epoch {self._epoch}",
                hint="check its files and filters, and make its __iter__ start again in each epoch",
            )

    def _open_reader(self) -> _Reader:
        if self._reader is None:
            if hasattr(self._dataset, "set_epoch"):
                self._dataset.set_epoch(self._epoch)
            self._reader = self._seek_mark() or _Reader(self._dataset)
            if not self._reader.start:
                self._compare_head(self._reader.head)
                self._head = self._reader.head
        return self._reader

    def _seek_mark(self) -> _Reader | None:
        if self._mark is None:
            return None
        position, state, digest = self._mark
        with contextlib.suppress(Exception):  # a lasting error recurs when reading from the start
            dataset = copy.deepcopy(self._dataset)  # the original must still start at 0
            dataset.load_state_dict(copy.deepcopy(state))
            if (reader := _Reader(dataset, position)).head == digest:
                return reader
        _LOG.info("the stream does not resume exactly: skipping %d samples", self._cursor)
        return None

    def _compare_head(self, head: str | None) -> None:
        """Raise if the ranks begin an epoch with different streams, and warn if that may be so.

        Later in an epoch, the other samples may be those of a checkpoint whose data was replaced.
        """
        if head is None or self._head in (None, head):
            return
        if not self._cursor and self._is_repeatable():
            raise MismatchError(
                f"{_OTHER_SAMPLES}, so samples would be repeated or skipped", hint=_SAME_ORDER
            )
        warn_of_result(
            _LOG, "%s, so samples may be repeated or skipped: %s", _OTHER_SAMPLES, _SAME_ORDER
        )

    def _is_repeatable(self) -> bool:
        """Return whether two further passes begin alike, which random transforms preclude."""
        with contextlib.suppress(Exception):  # it cannot be copied, or read twice
            dataset = copy.deepcopy(self._dataset)
            return _Reader(dataset).head == _Reader(dataset).head
        return False

    def state_dict(self) -> dict[str, Any]:
        """Return the global progress, which can be loaded with any number of ranks."""
        reader = self._open_reader() if self._head is None else self._reader
        marks = [mark for mark in reader.marks if mark[0] <= self._cursor] if reader else []
        mark = marks[-1] if marks else self._mark
        return {"epoch": self._epoch, "cursor": self._cursor, "head": self._head, "mark": mark}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the progress from the result of ``state_dict()``."""
        self.set_epoch(state_dict["epoch"])
        self._cursor = state_dict["cursor"]
        self._compare_head(state_dict["head"])
        self._head = state_dict["head"]
        self._mark = state_dict["mark"]
        if (reader := self._reader) is not None:
            if not (self._mark[0] if self._mark else 0) <= reader.start <= self._cursor:
                self._reader = None
