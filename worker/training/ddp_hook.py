"""Communication hook for torch's DistributedDataParallel: the service sums the model's buckets.

Rules:

- A bucket is identified by the names of its parameters (V2), since torch rebuilds its buckets after
  the first step.
- The first bucket of a backward pass is the fence point: no sum of the model is in flight there.
- All other communication of torch (buffers, which parameters were used) stays on the model's own
  process group.
- Where machines sum first, their ranks collect the means when the last bucket of the pass has
  begun. On GPUs the hook waits for them, so all kernels of NCCL have one order, also those by which
  torch finds unused parameters next.

This module does not import ``annotations``: torch compares a hook's annotations with its own types.
"""

import hashlib
import weakref
from collections import defaultdict
from collections.abc import Sequence

import torch
from torch._C._distributed_c10d import GradBucket
from torch.nn.parallel import DistributedDataParallel

from gradsum.errors import UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.allreduce import future_of, require_fixed
from gradsum.worker.calls.client import Client
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.parameter_names import plain_name
from gradsum.worker.tensors.places import Staging
from gradsum.worker.tensors.profiler import marked
from gradsum.worker.tensors.wire_bytes import SUMMED, spec_of
from gradsum.worker.training.machine.two_level_sums import begin_sum, sums_by_machine

_SHOWN = 48
"""Characters of a parameter's name to include in a bucket's name, which has limited length."""


class BucketSums:
    """The communication hook of one model."""

    def __init__(
        self, client: Client, model: DistributedDataParallel, compressor: Compressor
    ) -> None:
        self._client = client
        self._compressor = compressor
        self._group = client.session.next_group("ddp")
        self._staging: defaultdict[int, Staging] = defaultdict(Staging)  # torch rebuilds buckets
        self._buckets: dict[int, str] = {}
        self._model = weakref.ref(model)
        self._names = {id(p): plain_name(name) for name, p in model.module.named_parameters()}
        device = next(p.device for p in model.module.parameters() if p.requires_grad)
        self._machine = sums_by_machine(client, device)

    @marked("gradsum::push")
    def hook(self, state: object, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Start the round of one bucket. Its mean is written to the bucket's own memory."""
        session = self._client.session
        session.check()
        self._require_static_divisor()
        if bucket.index() == 0:
            self._collect()  # what a pass that has failed on all ranks may have left
            session.mark_step()
        given = bucket.buffer()
        buffer = given if given.layout == torch.strided else given.to_dense()
        spec = self._spec(bucket, buffer)
        if session.settings.nan_guard:
            self._require_finite(bucket)
        found = begin_sum(
            self._machine,
            self._client,
            buffer,
            spec,
            average=True,
            urgency=-bucket.index(),
            staging=self._staging[bucket.index()],
        )
        if bucket.is_last():
            self._collect()
        if buffer is given:
            return future_of(found.handle, found.finish, buffer.device)
        rows = given.sparse_dim()  # torch expects the layout that it passed in
        return future_of(found.handle, lambda: found.finish().to_sparse(rows), buffer.device)

    def _collect(self) -> None:
        if self._machine is not None:
            self._machine.collect()

    def _spec(self, bucket: GradBucket, buffer: torch.Tensor) -> TensorSpec:
        names = [self._name(parameter) for parameter in bucket.parameters()]
        name = f"{self._group}/{_label(names)}"
        before = self._buckets.setdefault(bucket.index(), name)
        if before != name:  # torch has rebuilt the buckets
            self._buckets[bucket.index()] = name
            self._client.remember_coding(before, {})
        wire = self._compressor.form_for(buffer, alone=self._client.session.alone)
        return spec_of(name, buffer, Policy(), 1, wire)

    def _name(self, parameter: torch.Tensor) -> str:
        return self._names.get(id(parameter), "?")

    def _require_finite(self, bucket: GradBucket) -> None:
        for parameter, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
            if not torch.isfinite(gradient).all():
                name = self._name(parameter)
                raise UsageError(
                    f"rank {self._client.session.rank}: the gradient of {name!r} is not finite",
                    tensor=name,
                )

    def _require_static_divisor(self) -> None:
        model = self._model()
        if model is not None and not getattr(model, "_divide_by_initial_world_size", True):
            raise UsageError(
                "model.join(divide_by_initial_world_size=False): sums are divided by all ranks",
                hint="call model.join() without it",
            )


def _label(names: Sequence[str]) -> str:
    """A bucket's name: short enough for the tensor table, and unique for a set of parameters."""
    whole = hashlib.blake2b("\n".join(names).encode(), digest_size=8).hexdigest()
    first, last = names[0][-_SHOWN:], names[-1][-_SHOWN:]
    return f"{first}..{last} ({len(names)}) {whole}"


def attach(client: Client, model: DistributedDataParallel, compressor: Compressor) -> None:
    """Register the hook, so that the service sums the gradients of ``model``."""
    client.session.check()
    _require_attachable(client, model)
    model.register_comm_hook(None, BucketSums(client, model, compressor).hook)
    vars(model).get("_comm_hooks", [None]).pop()  # else copies of the model hold the session, too


def _require_attachable(client: Client, model: DistributedDataParallel) -> None:
    session, group = client.session, model.process_group
    require_fixed(session, "DistributedDataParallel")
    if (group.rank(), group.size()) != (session.rank, session.size):
        raise UsageError(
            f"the model's process group has rank {group.rank()} of {group.size()}, gradsum has "
            f"{session.rank} of {session.size}",
            hint="attach() sums over all workers of the job: leave out process_group=, and start "
            "both with the same ranks",
        )
    refused = [
        plain_name(name)
        for name, p in model.module.named_parameters()
        if p.requires_grad and p.dtype not in SUMMED
    ]
    if refused:
        raise TypeError(f"parameters of a dtype that cannot be summed: {', '.join(refused[:5])}")
