"""ElasticSampler: divides a dataset between ranks, even when ranks join and leave within an epoch.

All epochs form one long sequence of samples. Each epoch is a permutation that every rank computes
from the seed and the epoch's number. A cursor marks how far all ranks together have trained; from
there on each of n ranks takes every n-th sample. Rules:

- Every rank gets the same number of samples, so all take the same number of steps.
- If an epoch's samples do not divide evenly, it is padded with the first samples of the next
  epoch, which then skips them.
- So every sample is trained once per epoch, even if the number of ranks changes at a fence.
- With a global batch, the cursor moves by its size, and an epoch is not padded.
- Until ``divide`` is called, the share follows the job, so any loop gets its part of the data.
"""

from __future__ import annotations

import copy
import functools
import os
from collections.abc import Iterator, Sized
from itertools import islice
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, Sampler

from gradsum import config
from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.worker.features.nodes import Node
from gradsum.worker.session.global_session import default


class PipelineShare:
    """This rank's pipeline and the number of pipelines. All stages of one need the same samples."""

    share = (0, 1)


class ElasticSampler(Sampler[int]):
    """A replacement for ``DistributedSampler`` that lets ranks join and leave within an epoch.

    Pass it to both the ``DataLoader`` and ``gradsum.State``, and iterate with
    ``state.batches(loader)``. In any other loop, call ``set_epoch`` before each epoch.
    """

    _share: tuple[int, int] | None = None  # the arguments of divide
    _layout: tuple[int, int | None, bool] | None = None  # the arguments of set_layout
    _is_iterated = False
    _early_ranks = 0  # by which a length was divided before the job had a Pipeline

    def __init__(self, dataset: Sized, *, shuffle: bool = True, seed: int = 0) -> None:
        """Create a sampler that starts at epoch 0.

        Args:
            dataset: The entire dataset, identical on all ranks.
            shuffle: Whether to reshuffle in every epoch.
            seed: The shuffling seed, identical on all ranks.

        Raises:
            ValueError: If the dataset is empty.
        """
        if not len(dataset):
            raise ValueError("ElasticSampler needs at least one sample, but the dataset is empty")
        self._samples = len(dataset)
        self._shuffle = shuffle
        self._seed = require_int(seed, "seed", most=(1 << 64) - 1)
        self._epoch = 0
        self._cursor = 0

    @property
    def share(self) -> tuple[int, int]:
        """This rank's index among those that divide the samples, and their number."""
        return self._share or _find_job_share()

    def __len__(self) -> int:
        """Return the number of samples of a whole epoch for one rank.

        Before the loop of an elastic job, it counts the ranks for which the job was launched.
        With a global batch, it is the number that makes ``len(loader)`` the steps of an epoch.
        """
        if self._layout is not None:
            size, global_batch, drop_last = self._layout
            if global_batch is not None and drop_last:
                return self._samples // global_batch * size
            if global_batch is not None:
                return -(-self._samples // global_batch) * size
        ranks = self.share[1]
        if self._share is None:
            ranks = _count_planned_ranks(is_iterated=self._is_iterated) or ranks
            if default.client is None or default.client.features.find(PipelineShare) is None:
                self._early_ranks = ranks
        return -(-self._samples // ranks)

    def review_early_length(self, pipelines: int) -> None:
        """Warn once if a length that was read before ``Pipeline()`` does not fit the pipelines."""
        ranks = self._early_ranks
        self._early_ranks = 0
        if ranks not in (0, pipelines) and default.client is not None:
            default.client.warn_of_result_once(
                "len(loader) was read before Pipeline(), and so divided the data by %d ranks "
                "instead of %d pipelines. A schedule that was planned with it ends too early: "
                "read the length after Pipeline()",
                ranks,
                pipelines,
            )

    def _count_untrained(self) -> int:
        return max(0, self._samples * (self._epoch + 1) - self._cursor)

    def count_remaining(self) -> int:
        """Return the number of samples left for each rank in this epoch."""
        return -(-self._count_untrained() // self.share[1])

    def set_layout(self, size: int, global_batch: int | None, drop_last: bool) -> None:
        """Record how the loop forms batches: the loader's batch size, and that of all ranks."""
        self._layout = size, global_batch, drop_last

    def read_steps(self, size: int) -> Iterator[list[int]]:
        """Yield the untrained indices of all ranks, ``size`` at a time."""
        whole = copy.copy(self)
        whole.divide(0, 1)
        whole._layout = None
        indices = iter(whole)
        while step := list(islice(indices, size)):
            yield step

    def __iter__(self) -> Iterator[int]:
        self._is_iterated = True
        place, ranks = self.share
        first = self._cursor + place
        turn = -1
        order = [0]
        for position in range(first, first + self._count_untrained(), ranks):
            epoch, index = divmod(position, self._samples)
            if epoch != turn:
                turn = epoch
                order = self._order(epoch)
            yield order[index]

    def _order(self, epoch: int) -> list[int]:
        if not self._shuffle:
            return list(range(self._samples))
        generator = torch.Generator().manual_seed(self._seed + epoch)
        shuffled = torch.randperm(self._samples, generator=generator, device="cpu")
        order: list[int] = shuffled.tolist()
        return order

    @property
    def epoch(self) -> int:
        """The current epoch, or the value assigned to it. Only ``set_epoch`` affects sampling."""
        epoch: int = vars(self).get("epoch", self._epoch)
        return epoch

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        vars(self)["epoch"] = epoch  # subclasses keep their own, as with DistributedSampler

    def has_begun(self, epoch: int) -> bool:
        """Return whether ``epoch`` is the current one, and samples of it have been trained."""
        return self._epoch == epoch and self._cursor > self._samples * epoch

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch. ``state.batches`` calls this automatically.

        Args:
            epoch: The epoch to sample. The current epoch keeps its progress; an earlier one
                restarts.
        """
        epoch = require_int(epoch, "epoch")
        start = self._samples * epoch
        if epoch != self._epoch:
            self._cursor = start if epoch < self._epoch else max(start, self._cursor)
        self._epoch = epoch

    def advance(self, samples: int) -> None:
        """Record training progress, up to the end of the epoch.

        Args:
            samples: The number of samples that each rank has consumed since the last call, or
                with a global batch, all ranks together.
        """
        samples = require_int(samples, "samples")
        if self._layout is not None and self._layout[1]:
            self._cursor += min(samples, self._count_untrained())
        else:
            self._cursor += min(samples, self.count_remaining()) * self.share[1]

    def divide(self, place: int, ranks: int) -> None:
        """Repartition the remaining samples.

        Args:
            place: This rank's index among the active ranks.
            ranks: The number of active ranks.
        """
        self._share = (require_int(place, "place", 0), require_int(ranks, "ranks", 1))

    def state_dict(self) -> dict[str, Any]:
        """Return the global sampling progress, which can be loaded with any number of ranks."""
        return {
            "samples": self._samples,
            "seed": self._seed,
            "epoch": self._epoch,
            "cursor": self._cursor,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the sampling progress.

        Args:
            state_dict: The result of ``state_dict()``.

        Raises:
            UsageError: If it was saved for a dataset of a different size.
        """
        if state_dict["samples"] != self._samples:
            raise UsageError(
                f"the dataset has {self._samples} samples here, "
                f"{state_dict['samples']} in the checkpoint or on another rank",
                hint="give every rank the whole dataset: the sampler divides it",
            )
        self._seed, self._epoch = state_dict["seed"], state_dict["epoch"]
        self._cursor = state_dict["cursor"]


def _find_job_share() -> tuple[int, int]:
    """Return this rank's index among the job's replicas, and their number."""
    client = default.client
    if client is None:  # before init(), or after shutdown()
        return _load_launched_share(frozenset(os.environ.items()))
    if (pipelines := client.features.find(PipelineShare)) is not None:
        return pipelines.share
    ranks = client.session.roster.ranks  # which all ranks change at the same step
    if client.session.rank not in ranks:  # it has yet to join, and cannot train
        return 0, len(ranks)
    return ranks.index(client.session.rank), len(ranks)


@functools.lru_cache(maxsize=1)
def _load_launched_share(environment: frozenset[tuple[str, str]]) -> tuple[int, int]:
    settings = config.load({}, dict(environment))
    size = settings.world_size or 1
    return (settings.rank or 0) % size, size


def _count_planned_ranks(*, is_iterated: bool) -> int:
    """Return the ranks for which an elastic job was launched, or 0 once its present ranks count.

    A rank that joins or resumes must plan the same schedule as those that began the job.
    """
    client = default.client
    if client is None or client.split:
        return 0
    if not client.session.elastic and client.features.find(Node) is None:
        return 0
    if is_iterated and not client.session.outside:
        return 0
    welcome = client.session.welcome
    if welcome is not None and welcome.late:
        return int(round(welcome.share * welcome.places))
    launched = client.session.size if welcome is None else welcome.world
    return int(client.session.settings.world_size or launched)


def sampler_of(loader: DataLoader[Any]) -> tuple[ElasticSampler, int]:
    """Return a loader's ElasticSampler and batch size, or raise UsageError if it has none."""
    batches: Any = loader.batch_sampler
    sampler = batches.sampler if isinstance(batches, BatchSampler) else loader.sampler
    if isinstance(sampler, ElasticSampler):
        return sampler, batches.batch_size if isinstance(batches, BatchSampler) else 1
    raise UsageError(
        f"the loader's sampler is a {type(sampler).__name__}, not an ElasticSampler",
        hint="use DataLoader(dataset, batch_size=..., sampler=gradsum.ElasticSampler(dataset))",
    )
