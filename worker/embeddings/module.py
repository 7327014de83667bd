"""The modules of hosted tables; see ``gradsum.HostedEmbedding``."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from numbers import Real
from pathlib import Path
from typing import Any, Literal, NoReturn

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.proto.limits import MAX_NAME
from gradsum.proto.tables import FIELDS, MAX_DIM, MAX_ROWS, SHARDS, TableSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.device_rows import drop_repeats, sort_indices
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import is_fsdp_managed
from gradsum.worker.compat.overrides import CONVERT_TENSORS, LOAD_TENSORS, SAVE_TENSORS, overrides
from gradsum.worker.embeddings import checkpoint
from gradsum.worker.embeddings.creation import create_table
from gradsum.worker.embeddings.gradient import TableGradient
from gradsum.worker.embeddings.job import JobTables, get_job_tables
from gradsum.worker.embeddings.rule import apply_rule
from gradsum.worker.features.conflicts import FSDP, TABLES, refuse
from gradsum.worker.tensors.accelerators import has_streams
from gradsum.worker.tensors.anchors import Anchored, describe_tables
from gradsum.worker.tensors.shared_gpus import check_gpu
from gradsum.worker.tensors.stream_copies import Download, upload

PathLike = str | os.PathLike[str]


class HostedTable(Anchored):
    """The base class of the hosted modules. See ``gradsum.HostedEmbedding`` for the arguments."""

    def __init__(
        self,
        client: Client,
        name: str,
        num_embeddings: int,
        embedding_dim: int,
        *,
        optimizer: str | None = None,
        lr: float | None = None,
        padding_idx: int | None = None,
        replicas: int = 1,
        partitions: int | Literal["auto"] = "auto",
        std: float = 1.0,
        seed: int = 0,
        betas: tuple[float, float] | None = None,
        eps: float | None = None,
        initial_accumulator_value: float | None = None,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        super().__init__()
        is_text = isinstance(name, str)
        if not is_text or not 0 < len(name.encode()) <= MAX_NAME // 2:
            raise ValueError(
                f"name must be a string of 1 to {MAX_NAME // 2} bytes, got {name!r:.300}"
            )
        kind = "sgd" if optimizer is None else str(optimizer).lower()
        kind = kind.replace("sparseadam", "sparse_adam")
        if kind not in FIELDS:
            raise ValueError(
                f"optimizer must be one of {', '.join(FIELDS)}, got {optimizer!r:.300}"
            )
        self.name, lr = name, None if lr is None else _require_number(lr, "lr")
        self.num_embeddings = rows = require_int(num_embeddings, "num_embeddings", 1, MAX_ROWS)
        self.embedding_dim = require_int(embedding_dim, "embedding_dim", 1, MAX_DIM)
        if padding_idx is not None:
            padding_idx = require_int(padding_idx, "padding_idx", -rows, rows - 1) % rows
        self.padding_idx = padding_idx
        replicas = require_int(replicas, "replicas", 1, SHARDS)
        is_tuned = partitions == "auto"
        count = None if is_tuned else require_int(partitions, "partitions", replicas, SHARDS)
        self.anchor = nn.Parameter(torch.zeros(1, device=device, dtype=dtype))
        chosen: dict[str, Any] = {} if optimizer is None else {"optimizer": kind}
        if betas is not None:
            chosen["betas"] = [_require_number(beta, "betas", 1) for beta in betas]
        for key, value in ("eps", eps), ("initial_accumulator_value", initial_accumulator_value):
            if value is not None:
                chosen[key] = _require_number(value, key)
        spec = TableSpec(
            name,
            rows,
            self.embedding_dim,
            "float64" if self.anchor.dtype == torch.float64 else "float32",
            std=_require_number(std, "std"),
            seed=require_int(seed, "seed", 0, 2**63 - 1),
            padding_idx=-1 if padding_idx is None else padding_idx,
        )
        spec = apply_rule(spec, kind, chosen)
        tables: JobTables = get_job_tables(client, name)
        self._table = create_table(client.session, tables.network, spec, replicas, count)
        timings = tables.timings if is_tuned else None
        self._gradient = TableGradient(client, self._table, lr, chosen, timings=timings)
        self._gradient.follow(self.anchor)
        self._identity = self._gradient.identity
        self._session = client.session
        self._tables, self._number = tables, tables.add(self, self._gradient)

    @property
    def lr(self) -> float | None:
        """The learning rate, or None for that of the anchor's parameter group. May be assigned."""
        return self._gradient.lr

    @lr.setter
    def lr(self, value: float | None) -> None:
        self._gradient.lr = value

    @property
    def partitions(self) -> int:
        """The number of table servers over which the rows are spread."""
        return len(self._table.placement.slots)

    @property
    def is_replicated(self) -> bool:
        """Whether all replicas were complete at the last step. Equal on all ranks."""
        return self._table.placement.is_complete

    def extra_repr(self) -> str:
        optimizer = self._table.spec.optimizer
        return f"{self.name!r}, {self.num_embeddings}, {self.embedding_dim}, {optimizer=}"

    def reset_parameters(self) -> None:
        """Raise UsageError if the rows have changed, since only a new table has initial values."""
        self._identity.check_initial()

    # -- lookups ------------------------------------------------------------------------------

    @untraced
    def prefetch(self, input: Tensor) -> None:
        """Start fetching the rows for a later call with the same ids, typically the next batch.

        Rows that a step changes in between are fetched again, so the result is never stale.
        """
        self._table.prefetch(self._find_unique(input)[0].numpy())

    def _find_unique(self, input: object) -> tuple[Tensor, Tensor]:
        """Return the sorted distinct ids on the CPU, and the index of each input among them."""
        if not isinstance(input, Tensor) or input.dtype not in (torch.int32, torch.int64):
            given = input.dtype if isinstance(input, Tensor) else type(input).__name__
            raise TypeError(f"table {self.name!r} takes int32 or int64 tensors, got {given}")
        if has_streams(input.device):
            ordered, order, places = sort_indices(input.reshape(-1))
            inverse = torch.empty_like(places).scatter_(0, order, places).view(input.shape)
            ids = torch.from_numpy(drop_repeats(*Download([ordered]).wait()))
        else:
            ids, inverse = torch.unique(input, return_inverse=True)
            ids = ids.cpu().long()
        for end in ids.numpy()[[0, -1]].tolist() if len(ids) else ():
            if not 0 <= end < self.num_embeddings:
                raise IndexError(
                    f"id {end} is out of range for table {self.name!r}, which has "
                    f"{self.num_embeddings} rows"
                )
        return ids, inverse

    @untraced
    def _look_up(self, input: Tensor) -> tuple[Tensor, Tensor, int | None]:
        """Return the indices, weight and ``padding_idx`` of an embedding of only the used rows."""
        self._check_anchor()
        check_gpu(self._session, self.anchor.device)
        self._identity.check_version()
        self._identity.read_anchor(self.anchor)
        ids, inverse = self._find_unique(input)
        rows = upload(torch.from_numpy(self._table.look_up(ids.numpy())), self.anchor.device)
        self._identity.finish_checks()
        if self.anchor.requires_grad and torch.is_grad_enabled():
            rows = self._gradient.attach(ids, rows)
        matches = np.flatnonzero(ids.numpy() == self._table.spec.padding_idx)
        padding = int(matches[0]) if len(matches) else None
        return upload(inverse, rows.device), rows.to(self.anchor.dtype), padding

    def _check_anchor(self) -> None:
        if is_fsdp_managed(self):
            refuse(FSDP, TABLES, describe_tables([self]))
        if self.anchor is not self._gradient.anchor:
            self._gradient.follow(self.anchor)

    @overrides(CONVERT_TENSORS)
    def _convert(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> HostedTable:
        """Convert the anchor, whose stamp depends on its dtype."""
        self._identity.read_anchor(self.anchor)
        self._identity.judge_readings(wait=True)
        self._gradient.note_changes()
        getattr(super(), CONVERT_TENSORS)(fn, recurse)
        self._identity.stamp_anchor(self.anchor)
        self._gradient.watch_changes()
        return self

    def _check_rows(self) -> None:
        self._identity.check_version()
        self._identity.read_anchor(self.anchor)
        self._identity.finish_checks(wait=True)

    # -- checkpoints --------------------------------------------------------------------------

    def save(self, path: PathLike) -> None:
        """Write the rows and their optimizer state to a ``.npz`` file on rank 0, atomically.

        All ranks must call this.
        """
        self._check_rows()
        checkpoint.save_table(self._table, Path(path).expanduser())
        self._identity.mark_saved()
        self._gradient.is_used = True

    def load(self, source: PathLike | Tensor) -> None:
        """Overwrite the table from rank 0's file or weight. All ranks must call this.

        A file is verified before any row changes. A weight resets the optimizer state.
        """
        rule = self._gradient.rule
        self._identity.check_saved()
        if isinstance(source, Tensor):
            weight, dtype = source.detach(), getattr(torch, self._table.spec.dtype)
            shape = tuple(weight.shape)
            checkpoint.load_weight(
                self._table, shape, lambda at: weight[at].to("cpu", dtype).numpy()
            )
        else:
            take_rule = None if rule.is_chosen else rule.prepare_load
            checkpoint.load_table(self._table, Path(source).expanduser(), take_rule)
        self._identity.mark_loaded(self.anchor)
        rule.mark_loaded()
        self._gradient.is_used = True

    def fetch_weight(self) -> Tensor:
        """Return a CPU copy of all rows. Other ranks need not call this."""
        self._check_rows()
        weight = torch.from_numpy(checkpoint.read_array(self._table))
        self._identity.mark_saved()
        return weight

    @staticmethod
    def read_weight(path: PathLike) -> Tensor:
        """Return the rows of a file from ``save``, for ``nn.Embedding.from_pretrained``.

        This needs no job and no servers.
        """
        with checkpoint.open_archive(Path(path).expanduser()) as archive:
            return torch.from_numpy(checkpoint.read_member(archive, "weight"))

    @overrides(SAVE_TENSORS)
    def _save_tensors(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        self._identity.stop_watching()
        getattr(super(), SAVE_TENSORS)(destination, prefix, keep_vars)
        version = self._identity.export_version(self.anchor.device, is_plain=keep_vars)
        destination[f"{prefix}version"] = version

    @overrides(LOAD_TENSORS)
    def _load_tensors(self, state_dict: Any, prefix: str, *args: Any) -> None:
        """Upload the ``weight`` of an ``nn.Embedding``, or note the rows' required version."""
        if (weight := state_dict.pop(f"{prefix}weight", None)) is not None:
            self.load(weight)
            self._identity.require_version(None)
            state_dict[f"{prefix}anchor"] = self.anchor
        version = state_dict.pop(f"{prefix}version", None)
        required = None if version is None else version.tolist()
        if required is not None:
            self._identity.check_loaded_anchor(state_dict.get(f"{prefix}anchor"), required[0])
        self._identity.stop_watching()
        getattr(super(), LOAD_TENSORS)(state_dict, prefix, *args)
        if required is not None:
            self._identity.require_version(required)
            self._identity.stamp_anchor(self.anchor)

    def __getstate__(self) -> NoReturn:
        raise UsageError(
            f"table {self.name!r} cannot be copied or pickled, since its rows are on the servers",
            tensor=self.name,
            hint="use its save(), or gradsum.full_state_dict(model) for a plain model",
        )

    def close(self) -> None:
        """Disconnect from the servers, which free the table once all ranks have done so."""
        self._tables.remove(self._number, wait=True)


class Embedding(HostedTable):
    """See ``gradsum.HostedEmbedding``."""

    def forward(self, input: Tensor) -> Tensor:
        """Return the rows of the ids in ``input``, as ``nn.Embedding`` does."""
        return functional.embedding(*self._look_up(input))


class EmbeddingBag(HostedTable):
    """See ``gradsum.HostedEmbeddingBag``."""

    def __init__(
        self, *args: Any, mode: str = "mean", include_last_offset: bool = False, **options: Any
    ) -> None:
        if mode not in ("sum", "mean", "max"):
            raise ValueError(f"mode must be 'sum', 'mean' or 'max', got {mode!r:.300}")
        super().__init__(*args, **options)
        self.mode, self.include_last_offset = mode, include_last_offset

    def forward(
        self, input: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None
    ) -> Tensor:
        """Return the pooled rows of each bag, as ``nn.EmbeddingBag`` does."""
        indices, weight, padding_idx = self._look_up(input)
        if isinstance(per_sample_weights, Tensor):
            per_sample_weights = upload(per_sample_weights, indices.device)
        return functional.embedding_bag(
            indices,
            weight,
            None if offsets is None else upload(offsets, indices.device).to(indices.dtype),
            mode=self.mode,
            per_sample_weights=per_sample_weights,
            include_last_offset=self.include_last_offset,
            padding_idx=padding_idx,
        )


def _require_number(value: object, name: str, limit: float = math.inf) -> float:
    if isinstance(value, bool) or not isinstance(value, Real) or not 0 <= float(value) < limit:
        raise ValueError(f"{name} must be at least 0 and below {limit}, got {value!r:.300}")
    return float(value)
