"""Unscales, clips and applies the gradients of a stage, with one wait for its device.

GradScaler and ``clip_grad_norm_`` would each read the device and ask all ranks, and the scaler
would then read it again. Here the overflow flag and the norm travel together.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.linalg import vector_norm

from gradsum.worker.calls.allgather import gather_floats
from gradsum.worker.calls.client import Client
from gradsum.worker.compat import patches
from gradsum.worker.compat.optimizers import get_scale_tensor
from gradsum.worker.data_parallel.optimizer.distributed import Distributed
from gradsum.worker.model_parallel.pipeline.chain import replace_items
from gradsum.worker.steps.clip_grad import clip_grad_norm_, compute_norms, scale_gradients
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.tensors.accelerators import has_streams
from gradsum.worker.tensors.anchors import rewrite_gradients
from gradsum.worker.tensors.holders import find_holders
from gradsum.worker.tensors.stream_copies import OverlappedDownload, upload_overlapped

_UNSCALE = patches.STAGE_UNSCALE.name


class Update:
    """One optimizer step with clipping or an enabled scaler. All ranks must run it.

    Args:
        check: Called after the wait for the device and before the weights change. It may raise.
    """

    def __init__(
        self,
        client: Client,
        optimizer: Distributed,
        max_grad_norm: float | None,
        scaler: GradScaler,
        check: Callable[[], object],
    ) -> None:
        self._client, self._optimizer, self._check = client, optimizer, check
        self._max_grad_norm, self._scaler = max_grad_norm, scaler
        self._norm: Tensor | None = None

    def run(self) -> Tensor | None:
        """Step the optimizer, and return the gradient norm before clipping, if it is clipped."""
        scaler, optimizer, norm = self._scaler, self._optimizer, None
        with replace_items([(vars(scaler), patches.STAGE_UNSCALE.require_name(), self._unscale)]):
            if self._max_grad_norm is not None:
                # A stage without parameters takes part too.
                cast(Distributed, unwrap_optimizer(optimizer))._synchronize_once()
                if scaler.is_enabled():
                    scaler.unscale_(optimizer)
                else:
                    self._agree([])
                norm = self._clip(self._max_grad_norm)
            scaler.step(optimizer)
        return norm

    def _unscale(self, *args: Any, **kwargs: Any) -> dict[torch.device, Tensor]:
        """Unscale, and agree on overflows. The scaler reads a flag on the CPU for free."""
        unscale = inspect.unwrap(getattr(type(self._scaler), _UNSCALE))  # without its own agreement
        flag = self._agree(list(unscale(self._scaler, *args, **kwargs).values()))
        device = get_scale_tensor(self._scaler).device
        device = torch.device("cpu") if has_streams(device) else device
        return {device: torch.full((), flag, dtype=torch.float32, device=device)}

    def _agree(self, flags: list[Tensor]) -> float:
        """Return 1 if any rank has an overflow, or else 0, and find the norm of a split model."""
        is_split = self._client.session.size > 1
        needs_norm = is_split and self._max_grad_norm is not None
        copies = OverlappedDownload([*flags, *(self._compute_norms() if needs_norm else ())]).wait()
        overflowed, norms = any(copies[: len(flags)]), copies[len(flags) :]
        self._check()
        if not is_split:
            return float(overflowed)
        parts = [torch.zeros(1, device="cpu"), *norms]
        partial = float(vector_norm(torch.cat([norm.double() for norm in parts])))
        mine = [overflowed, partial, any(norm.dtype == torch.float64 for norm in norms)]
        overflows, partials, doubles = gather_floats(self._client, mine, "Pipeline").unbind(1)
        self._norm = vector_norm(partials).to(torch.float64 if doubles.any() else torch.float32)
        return float(overflows.max())

    @torch.no_grad()
    def _compute_norms(self) -> list[Tensor]:
        """Return the norms of the gradients of which this rank is the lowest holder."""
        session, parameters = self._client.session, list(parameters_of(self._optimizer))
        counted = []
        for parameter, holders in zip(parameters, find_holders(parameters), strict=True):
            if parameter.grad is not None and parameter.grad.is_sparse:
                parameter.grad = parameter.grad.coalesce()
            if parameter.grad is not None and session.rank == (holders or session).ranks[0]:
                counted.append(parameter.grad)
        return compute_norms(counted, 2.0)

    @torch.no_grad()
    def _clip(self, max_norm: float) -> Tensor:
        parameters = list(parameters_of(self._optimizer))
        if self._norm is None:  # a single process clips on the device
            return clip_grad_norm_(self._client, parameters, max_norm)
        grads = [p.grad for p in parameters if p.grad is not None]
        factor = float((float(max_norm) / (self._norm + 1e-6)).clamp(max=1.0))
        if factor != 1:
            with rewrite_gradients(parameters):
                scale_gradients(grads, factor)
        return upload_overlapped(self._norm, grads[0].device) if grads else self._norm
