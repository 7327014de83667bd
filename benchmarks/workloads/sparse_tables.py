"""SGD steps of a sparse embedding that is replicated or hosted. Every used row is verified."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final

import psutil
import torch
from torch import nn

from benchmarks.harness.workload import Workload, read_peak_memory
from benchmarks.workloads.gradients import count_wrong, draw_gradient
from benchmarks.workloads.ids import ROW_BYTES, WIDTH, draw_ids
from gradsum.torch import attach
from gradsum.worker.public import hosted_tables, wrappers

ROUNDING: Final = 0.02  # of an element, after the thousands of additions to a frequent row


@dataclass
class TableStep(Workload):
    """Trains the table for one step. Each use of a row subtracts a random gradient from it."""

    ids: int = 4096  # that each rank looks up in a step
    zipf: float = 0.0  # the exponent of their distribution; 0 is uniform

    def set_up(self) -> None:
        self._memory_before = psutil.Process().memory_info().rss
        ranks = range(self.spec.workers)
        self._gradients = torch.stack([draw_gradient(rank, self.ids, WIDTH) for rank in ranks])
        self._build()

    def _draw_ids(self, rank: int, step: int) -> torch.Tensor:
        rows = self.spec.nbytes // ROW_BYTES
        ids = draw_ids(rows, self.ids, self.zipf, rank, step)
        return (ids + 1) * 2_654_435_761 % rows if self.zipf else ids  # spreads the frequent rows

    def _build(self) -> None:
        spec = self.spec
        weight = torch.ones(spec.nbytes // ROW_BYTES, WIDTH)
        self._table = nn.Embedding.from_pretrained(weight, freeze=False, sparse=True)
        self._model: nn.Module = self._table
        self._optimizer = torch.optim.SGD(self._table.parameters(), lr=spec.workers)
        if spec.system == "gradsum" and spec.front_end != "attach":
            wrappers.DistributedOptimizer(self._optimizer, model=self._table, sparse_gradients=True)
        else:
            self._model = nn.parallel.DistributedDataParallel(self._table, init_sync=False)
        if spec.front_end == "attach":
            attach(self._model, sparse_gradients=True)

    def prepare_round(self) -> None:
        batches = [self._draw_ids(rank, self.round) for rank in range(self.spec.workers)]
        self._ids = batches[self.rank]
        self._upstream = self._gradients[self.rank].clone()
        self._used, places = torch.cat(batches).unique(return_inverse=True)
        gradients = self._gradients.flatten(0, 1)
        self._expected = self._read_rows().index_add(0, places, gradients, alpha=-1)
        self._evict()

    def _read_rows(self) -> torch.Tensor:
        rows: torch.Tensor = self._table.weight.data[self._used]
        return rows

    def _evict(self) -> None:
        """Push the rows that the check has just read out of the caches next to the core."""
        self._table.weight.data[: (16 << 20) // ROW_BYTES].sum()

    def time_round(self) -> float:
        start = time.perf_counter()
        self._optimizer.zero_grad()
        self._model(self._ids).backward(self._upstream)
        self._optimizer.step()
        return time.perf_counter() - start

    def check_round(self) -> int:
        return count_wrong(self._read_rows(), self._expected, ROUNDING)

    def read_summary(self) -> dict[str, float]:
        """Return the peak memory in tables, and the rows that rank 0 receives in each way."""
        summary = {"peak_tables": (read_peak_memory() - self._memory_before) / self.spec.nbytes}
        if self.rank == 0:
            own, *others = (self._draw_ids(rank, 1).unique() for rank in range(self.spec.workers))
            summary["rows_hosted"], summary["rows_gloo"] = len(own), sum(map(len, others))
            summary["rows_replicated"] = len(torch.cat([own, *others]).unique())
            summary["rows_of_others"] = len(torch.cat(others).unique())
            summary["own_bytes"] = len(own) * ROW_BYTES
        return summary


@dataclass
class HostedStep(TableStep):
    """The same step with a hosted table. It ends when all pushes and prefetches are complete."""

    prefetch: bool = False

    def _build(self) -> None:
        spec = self.spec
        rows = spec.nbytes // ROW_BYTES
        self._hosted = hosted_tables.HostedEmbedding(
            "table", rows, WIDTH, std=0, partitions=spec.table_servers
        )
        self._optimizer = torch.optim.SGD(self._hosted.parameters(), lr=spec.workers)
        wrappers.DistributedOptimizer(self._optimizer, model=self._hosted)

    @torch.no_grad()
    def _read_rows(self) -> torch.Tensor:
        rows: torch.Tensor = self._hosted(self._used)
        return rows

    def _evict(self) -> None:
        """Do nothing, since the rows are on the servers."""

    def time_round(self) -> float:
        upcoming = self._draw_ids(self.rank, self.round + 1)
        start = time.perf_counter()
        self._optimizer.zero_grad()
        output = self._hosted(self._ids)
        if self.prefetch:
            self._hosted.prefetch(upcoming)
        output.backward(self._upstream)
        self._optimizer.step()
        with self._hosted._table.settle() as replicas:
            replicas.calls.wait()
        return time.perf_counter() - start
