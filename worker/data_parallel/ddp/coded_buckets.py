"""Averages DistributedDataParallel buckets with compression, one parameter at a time.

DDP rebuilds its buckets after the first step. Per-bucket quantization blocks and residuals would
differ between a resumed run and an uninterrupted one, so each parameter is compressed separately,
as in DistributedOptimizer. The uncompressed gradients of a bucket are sent as one tensor.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch.nn.parallel import DistributedDataParallel

from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.chunked_sums import Series
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Prepare, Sum
from gradsum.worker.calls.memory_forecast import check_host_memory
from gradsum.worker.calls.reservations import pool_of
from gradsum.worker.compat.autograd import is_in_backward, will_accumulate
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.compression_state import CompressionState, Segment
from gradsum.worker.data_parallel.hierarchical.two_level_sums import begin_sum
from gradsum.worker.data_parallel.sparse_option import find_tables
from gradsum.worker.tensors.coder import Coder
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.wire_bytes import spec_of


class CodedBuckets:
    """Compresses and averages the gradients of a DDP model. ``names`` is keyed by parameter id."""

    def __init__(
        self,
        client: Client,
        model: DistributedDataParallel,
        compressor: Compressor,
        machine: Series | None,
        group: str,
        names: dict[int, str],
    ) -> None:
        self._client = client
        self._machine = machine
        self._group = group
        self._names = names
        self._trained = [p for p in model.module.parameters() if p.requires_grad]
        of_tables = dict.fromkeys(find_tables(model.module), compressor.adapt_to_rows())
        alone = client.session.alone
        wires = {
            id(p): of_tables.get(p, compressor).form_for(p, alone=alone) for p in self._trained
        }
        self._wires = {key: wire for key, wire in wires.items() if wire is not None}
        if client.session.relayed:  # refuse a coding that relays cannot run now, not in backward()
            for parameter in [p for p in self._trained if id(p) in self._wires][:1]:
                name = f"{group}/{names[id(parameter)]}"
                spec = spec_of(name, parameter, Policy(), 1, self._wires[id(parameter)])
                pool_of(client, spec).enter(spec)
        if machine is None and self._trained:
            specs = [spec_of(group, p, Policy(), 1, wires[id(p)]) for p in self._trained]
            check_host_memory(client, specs, self._trained[0].device)
        self._state = CompressionState.for_module(client, model.module, compressor)
        may_be_unused = model.find_unused_parameters or model.static_graph
        self.counts_uses = self._state.stateful and may_be_unused
        self._used: set[int] = set()
        self._shadowing = False
        for parameter in self._trained if self._state.stateful else ():
            hook = partial(_before_accumulation, weakref.ref(self), weakref.ref(parameter))
            weakref.finalize(self, parameter.register_hook(hook).remove)

    def encodes(self, parameters: Sequence[torch.Tensor]) -> bool:
        """Return whether the gradient of any of the parameters is compressed."""
        return any(id(parameter) in self._wires for parameter in parameters)

    def get_wire(self, parameter: torch.Tensor) -> str | None:
        """Return the format of a parameter's gradient, or None if it is not compressed."""
        return self._wires.get(id(parameter))

    def pop_use(self, parameter: torch.Tensor) -> bool:
        """Return whether this rank has used a parameter since its last sum, if ``counts_uses``."""
        is_used = id(parameter) in self._used
        self._used.discard(id(parameter))
        return is_used

    def record_mean(self, parameter: torch.Tensor, mean: torch.Tensor, is_used: bool) -> None:
        """Record the mean of a compressed gradient, and whether any rank has used the parameter."""
        self._state.record_mean(Segment(self._names[id(parameter)], parameter), mean, is_used)

    def begin_pass(self) -> None:
        """Update the compression state at the first bucket of a backward pass."""
        self._commit_unreported_step()
        self._state.mark_summed()
        # Under join(), a rank without data mirrors the sums of the others and makes no steps.
        self._shadowing = not is_in_backward()

    def _commit_unreported_step(self) -> None:
        if self._shadowing:
            self._shadowing = False
            self._state.commit(self._trained)
        self._state.detect_manual_step()

    def prepare_accumulation(self, parameter: torch.Tensor) -> None:
        """Restore the local gradient if autograd is about to add to an unapplied average."""
        pending = id(parameter) in self._state.means
        if (pending or self.counts_uses) and will_accumulate(parameter):
            self._used.add(id(parameter))
            if pending:
                self._commit_unreported_step()
            own, grad = self._state.withdraw_mean(parameter), parameter.grad
            if own is not None and grad is not None:
                if grad.is_sparse:
                    parameter.grad = own.to(grad.dtype).to_sparse(grad.sparse_dim())
                else:
                    grad.detach().copy_(own)

    def begin_sums(
        self, name: str, parameters: Sequence[torch.Tensor], buffer: torch.Tensor, urgency: int
    ) -> tuple[list[Sum], Callable[[], torch.Tensor]]:
        """Start averaging a bucket; return the sums and a function that writes the result."""
        pairs = list(zip(parameters, split_bucket(buffer, parameters), strict=True))
        coded = [(Segment(self._names[id(p)], p), v) for p, v in pairs if id(p) in self._wires]
        plain = [view for p, view in pairs if id(p) not in self._wires]
        sums = [self._begin_coded(segment, view, urgency) for segment, view in coded]
        uses = buffer.new_ones(len(coded) * self.counts_uses)
        for (segment, _), use in zip(coded, uses, strict=False):
            if id(segment.parameter) not in self._used:
                use.zero_()
        self._used -= {id(parameter) for parameter in parameters}
        rest = torch.cat([view.reshape(-1) for view in (*plain, uses)])
        if rest.numel():
            spec = spec_of(name, rest, Policy())
            sums.append(begin_sum(self._machine, self._client, rest, spec, urgency))

        def finish() -> torch.Tensor:
            for started in sums:
                started.finish()
            *means, counts = rest.split([view.numel() for view in (*plain, uses)])
            for view, mean in zip(plain, means, strict=True):
                view.copy_(mean.view(view.shape))
            for index, (segment, view) in enumerate(coded):
                if self.counts_uses:  # the bucket may be the gradient itself
                    view.masked_fill_(counts[index] == 0, 0)
                self._state.record_mean(segment, view, not self.counts_uses or counts[index] != 0)
            return buffer

        return sums, finish

    def _begin_coded(self, segment: Segment, view: torch.Tensor, urgency: int) -> Sum:
        name, wire = f"{self._group}/{segment.name}", self._wires[id(segment.parameter)]
        prepare = self.prepare_gradient(segment.parameter, view)
        spec = spec_of(name, view, Policy(), 1, wire)
        return begin_sum(self._machine, self._client, view, spec, urgency, prepare=prepare)

    def prepare_gradient(self, parameter: torch.Tensor, view: torch.Tensor) -> Prepare:
        """Make ``view`` this rank's own gradient; return the function that sets up its coder."""
        segment, state = Segment(self._names[id(parameter)], parameter), self._state
        own = state.withdraw_mean(parameter)  # if this pass has not reached the parameter
        if own is not None:
            view.copy_(own)
            self._used.add(id(parameter))
        if self._machine is not None:
            state.keep_local(parameter, view)

        def prepare(coder: Coder, _first: int) -> None:
            state.prepare_push(segment.name, coder, [segment])
            if self._machine is None:
                state.keep_local(parameter, coder)

        return prepare


@untraced
def _before_accumulation(
    owner: weakref.ref[CodedBuckets], reference: weakref.ref[torch.Tensor], _grad: torch.Tensor
) -> None:
    buckets, parameter = owner(), reference()
    if buckets is not None and parameter is not None:
        buckets.prepare_accumulation(parameter)


def split_bucket(buffer: torch.Tensor, parameters: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Return each parameter's view of a bucket. DDP keeps dense strides, such as channels_last."""
    pieces = buffer.detach().view(-1).split([p.numel() for p in parameters])
    return [
        piece.as_strided(p.shape, p.stride())
        if torch.empty_like(p, device="meta").stride() == p.stride()
        else piece.view(p.shape)
        for p, piece in zip(parameters, pieces, strict=True)
    ]
