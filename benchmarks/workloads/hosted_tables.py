"""Steps of a hosted embedding table, and of TorchRec's row-wise sharding."""

from __future__ import annotations

import importlib
import math
import time
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

import torch
from torch import Tensor, nn

import gradsum
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload, read_peak_memory
from benchmarks.workloads.ids import ROW_BYTES, WIDTH, draw_ids
from benchmarks.workloads.sent_bytes import count_sent_bytes

STEPS: Final = 10  # of a round, and of the comparison with one process
TOLERANCE: Final = 1e-6
HEAD_LR: Final = 0.001
OPTIMIZERS: Final[dict[str, tuple[Any, float]]] = {
    "sgd": (torch.optim.SGD, 64.0),  # one use of a row changes it by far more than TOLERANCE
    "adagrad": (torch.optim.Adagrad, 0.01),
}


@dataclass
class TableSteps(Workload):
    """Times the mean of consecutive steps with new ids."""

    traits = Traits(warmup_rounds=2)

    ids: int = 4096  # of each rank and step
    zipf: float = 0.0
    spread: bool = False  # whether the frequent rows are scattered over the table
    optimizer: str = "sgd"
    dense: bool = False  # whether a linear layer follows
    prefetch: bool = False
    compared: bool = True  # whether the new table is first compared with one process

    def set_up(self) -> None:
        self._rows, self._target = self.spec.nbytes // ROW_BYTES, self._make_target(self.rank)
        self._table: Any
        self._head: nn.Module
        self._optimizer: torch.optim.Optimizer | None
        self._build()
        self._error = self._compare_with_one_process() if self.compared else 0.0

    @abstractmethod
    def _build(self) -> None:
        """Create the table, the head and the optimizer."""

    def _make_target(self, rank: int) -> Tensor:
        """Return the output that a rank trains towards."""
        return torch.rand(self.ids, WIDTH, generator=torch.Generator().manual_seed(rank))

    def _make_head(self) -> nn.Module:
        """Return the dense part of the model, which is equal on all ranks."""
        torch.manual_seed(0)
        return nn.Linear(WIDTH, WIDTH) if self.dense else nn.Identity()

    def _prepare(self, ids: Tensor) -> Any:
        return ids

    def _look_up(self, batch: Any) -> Tensor:
        rows: Tensor = self._table(batch)
        return rows

    def _finish(self) -> None:
        """Wait until the last update has been applied."""

    def _read(self, ids: Tensor) -> Tensor:
        with torch.no_grad():
            return self._look_up(self._prepare(ids)).clone()

    def _train(self, batches: Sequence[Any], prefetch: bool) -> None:
        for step, batch in enumerate(batches, 1):
            self._loss = nn.functional.mse_loss(self._head(self._look_up(batch)), self._target)
            if prefetch and step < len(batches):
                self._table.prefetch(batches[step])
            self._loss.backward()
            if self._optimizer is not None:
                self._optimizer.step()
                self._optimizer.zero_grad()
        self._finish()

    def _compare_with_one_process(self) -> float:
        """Train the new table, and return its largest difference from one process.

        The reference holds only the rows that are used. Every other step has Zipf ids, so that rows
        recur within a batch, between ranks and between steps.
        """
        ranks = range(self.spec.workers)
        drawn = [
            [draw_ids(self._rows, self.ids, 1.1 * (step % 2), rank, step) for rank in ranks]
            for step in range(STEPS)
        ]
        ids = torch.stack([torch.stack(batches) for batches in drawn])
        used, compact = ids.unique(return_inverse=True)
        plain = nn.Embedding.from_pretrained(self._read(used), freeze=False)
        self._train(list(map(self._prepare, ids[:, self.rank])), self.spec.system == "gradsum")
        head, (kind, lr) = self._make_head(), OPTIMIZERS[self.optimizer]
        optimizer = kind(
            [{"params": plain.weight, "lr": lr}, {"params": head.parameters()}], HEAD_LR
        )
        target = torch.stack([self._make_target(rank) for rank in ranks])
        for batch in compact:
            optimizer.zero_grad()
            nn.functional.mse_loss(head(plain(batch)), target).backward()
            optimizer.step()
        return float((self._read(used) - plain.weight.detach()).abs().max())

    def prepare_round(self) -> None:
        self._batches = [
            self._prepare(self._draw_ids(step))
            for step in range(self.round * STEPS, (self.round + 1) * STEPS)
        ]
        self._sent = count_sent_bytes()

    def _draw_ids(self, step: int) -> Tensor:
        ids = draw_ids(self._rows, self.ids, self.zipf, self.rank, step)
        return (ids + 1) * 2_654_435_761 % self._rows if self.spread else ids

    def time_round(self) -> float:
        start = time.perf_counter()
        self._train(self._batches, self.prefetch)
        return (time.perf_counter() - start) / STEPS

    def check_round(self) -> int:
        self._sent = count_sent_bytes() - self._sent
        return int(not math.isfinite(self._loss.item()))

    def read_details(self) -> dict[str, float]:
        return {"link_bytes": self._sent / STEPS} if self.spec.needs_lab else {}

    def read_summary(self) -> dict[str, Any]:
        return {"peak_gb": read_peak_memory() / 1e9} | (
            {"error": self._error} if self.compared else {}
        )


@dataclass
class Hosted(TableSteps):
    """A ``gradsum.HostedEmbedding`` with ``DistributedOptimizer``."""

    name: str = "table"
    replicas: int = 1
    partitions: int | Literal["auto"] = 2

    def _build(self) -> None:
        self._head, (kind, lr) = self._make_head(), OPTIMIZERS[self.optimizer]
        self._table = gradsum.HostedEmbedding(
            self.name,
            self._rows,
            WIDTH,
            optimizer=self.optimizer,
            lr=lr,
            replicas=self.replicas,
            partitions=self.partitions,
        )
        model = nn.ModuleDict({self.name: nn.Sequential(self._table, self._head)})
        self._optimizer = gradsum.DistributedOptimizer(
            kind(model.parameters(), HEAD_LR), model=model
        )

    def _finish(self) -> None:
        self._read(torch.arange(256))  # from every server

    def check_round(self) -> int:
        return super().check_round() + (not self._error <= TOLERANCE)

    def read_summary(self) -> dict[str, Any]:
        return super().read_summary() | {"partitions": self._table.partitions}


class ServerLoad(Hosted):
    """Also reports the servers' shares of the rows, by their own counters."""

    traits = Traits(warmup_rounds=0)

    def read_summary(self) -> dict[str, Any]:
        if self.rank:
            return {}
        time.sleep(1.5)  # servers report their counters with each heartbeat
        servers = self.read_status()["table_servers"]
        counts = {
            name: torch.tensor([server["counters"][name] for server in servers])
            for name in ("rows_fetched", "rows_updated")
        }
        ranges = torch.cat([ids.unique() for ids in self._batches]) * len(servers) // self._rows
        counts["contiguous"] = ranges.bincount(minlength=len(servers))
        return {name: (rows / rows.sum()).tolist() for name, rows in counts.items()}


@dataclass
class Replicated(TableSteps):
    """An ``nn.Embedding`` under unedited DDP, on the job's backend."""

    sparse: bool = True

    def _build(self) -> None:
        weight = torch.ones(self._rows, WIDTH)
        table = nn.Embedding.from_pretrained(weight, freeze=False, sparse=self.sparse)
        self._table = nn.parallel.DistributedDataParallel(table, init_sync=False)
        self._head = nn.Identity()
        kind, lr = OPTIMIZERS[self.optimizer]
        self._optimizer = kind(table.parameters(), lr)


@dataclass
class TorchRec(TableSteps):
    """A table that is sharded row-wise over the ranks, with FBGEMM's fused optimizer, on Gloo."""

    pooled: bool = True  # bags of one id, which are faster than sequences

    def _build(self) -> None:
        self._torchrec = torchrec = importlib.import_module("torchrec")
        plans = importlib.import_module("torchrec.distributed.sharding_plan")
        types = importlib.import_module("torchrec.distributed.types")
        cpu = torch.device("cpu")
        config = (torchrec.EmbeddingBagConfig if self.pooled else torchrec.EmbeddingConfig)(
            name="table", num_embeddings=self._rows, embedding_dim=WIDTH, feature_names=["ids"]
        )
        collection = (
            torchrec.EmbeddingBagCollection if self.pooled else torchrec.EmbeddingCollection
        )
        module = collection([config], device=torch.device("meta"))
        kind, lr = OPTIMIZERS[self.optimizer]
        options = {"lr": lr} | ({"eps": 1e-10} if self.optimizer == "adagrad" else {})
        fuse = importlib.import_module("torchrec.optim.apply_optimizer_in_backward")
        fuse.apply_optimizer_in_backward(kind, module.parameters(), options)
        plan = plans.construct_module_sharding_plan(
            module, {"table": plans.row_wise(compute_kernel="fused")}, device_type="cpu"
        )
        self._table = torchrec.distributed.DistributedModelParallel(
            module, device=cpu, plan=types.ShardingPlan({"": plan})
        )
        self._head, self._optimizer = self._make_head(), None
        if self.dense:
            self._head = nn.parallel.DistributedDataParallel(self._head)
            self._optimizer = kind(self._head.parameters(), HEAD_LR)

    def _prepare(self, ids: Tensor) -> Any:
        lengths = torch.ones(len(ids), dtype=torch.int32)
        return self._torchrec.KeyedJaggedTensor(["ids"], ids, lengths=lengths)

    def _look_up(self, batch: Any) -> Tensor:
        output = self._table(batch).wait()
        rows: Tensor = (output if self.pooled else output["ids"]).values()
        return rows
