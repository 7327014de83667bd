"""allreduce as a negotiated call, with Horovod's operations and its rounding.

Sum and Average are sums on the servers. Min, Max and Product gather all ranks' tensors and reduce
them on each rank, in rank order. Once the names for exact shapes are used up, sums are padded.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import torch

from gradsum.worker.calls.allgather import start_packed
from gradsum.worker.calls.allreduce import MAX_IN_FLIGHT
from gradsum.worker.calls.auto_compression import resolve_compression
from gradsum.worker.calls.lengths import NameBudget
from gradsum.worker.calls.negotiation import Call, Domain, Header, Stage, digest
from gradsum.worker.calls.padded_calls import start_padded_sums
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.slow_paths import explain_manual_sum
from gradsum.worker.horovod.errors import Unsupported
from gradsum.worker.horovod.handles import Handle, describe, label_of
from gradsum.worker.horovod.membership import ProcessSet, domain_of
from gradsum.worker.tensors.compression import Compression, Compressor
from gradsum.worker.tensors.foreign import require_values
from gradsum.worker.tensors.wire_bytes import (
    VersionGuard,
    require_dense,
    require_writable,
    spec_of,
)


class ReduceOp(enum.Enum):
    """How an allreduce combines the ranks' tensors. ADASUM is not supported."""

    AVERAGE = "Average"
    SUM = "Sum"
    ADASUM = "Adasum"
    MIN = "Min"
    MAX = "Max"
    PRODUCT = "Product"


Average, Sum, Adasum = ReduceOp.AVERAGE, ReduceOp.SUM, ReduceOp.ADASUM
Min, Max, Product = ReduceOp.MIN, ReduceOp.MAX, ReduceOp.PRODUCT

GATHERED: Final[dict[ReduceOp, Callable[[torch.Tensor], torch.Tensor]]] = {
    Min: lambda rows: rows.amin(0),
    Max: lambda rows: rows.amax(0),
    Product: lambda rows: rows.prod(0, dtype=rows.dtype),
}
"""Reduces the stacked tensors of all ranks, for the operations that the servers do not have."""


_MAX_NAMED_BYTES: Final = 1 << 30  # they count toward the job's limit on the servers
_MAX_EARLY_BYTES: Final = 1 << 20  # beyond that, the copy takes about as long as the header
_BASE: Final = 1 << 31  # more than any number of ranks, and their product fits 64 bits


class _Shapes:
    """The shapes that a job's sums have names for. The first of each channel always has."""

    def __init__(self) -> None:
        self._first: dict[object, str] = {}
        self._budget = NameBudget(_MAX_NAMED_BYTES)

    def admit(self, channel: object, shapes: str, tensors: list[torch.Tensor], turns: int) -> bool:
        """Return whether a call with the digest ``shapes`` has ``turns`` names per tensor."""
        if self._first.setdefault(channel, shapes) == shapes:
            return True
        nbytes = sum(tensor.nbytes for tensor in tensors)
        return self._budget.admit((channel, shapes), turns * max(len(tensors), 1), turns * nbytes)


class _GatheredShapes(_Shapes):
    """The shapes of Min, Max and Product. All are padded, but only these may be sent early."""


class Reduction(NamedTuple):
    """The arguments of an allreduce other than its tensors."""

    op: ReduceOp
    name: str | None
    process_set: ProcessSet | None
    prescale: float = 1.0
    postscale: float = 1.0
    compression: Compressor = Compression.none
    kind: str = "allreduce"


def choose_op(average: bool | None, op: ReduceOp | None, sums_only: str = "") -> ReduceOp:
    """Return the operation of a call. ``sums_only`` names a call that has only Sum and Average."""
    if average is not None and op is not None:
        raise ValueError("pass average= or op=, not both: op=Sum is average=False")
    if op is None:
        return Average if average is None or average else Sum
    if op not in (Average, Sum) and (sums_only or op not in GATHERED):
        raise Unsupported(
            f"op={getattr(op, 'value', op)} is not supported by {sums_only or 'allreduce'}",
            hint="use op=hvd.Average or op=hvd.Sum, or hvd.allgather() and reduce its rows",
        )
    return op


def scale(tensor: torch.Tensor, factor: float) -> torch.Tensor:
    """Multiply a tensor by a factor, keeping its dtype. Integers are rounded toward zero."""
    if factor == 1.0:
        return tensor
    return tensor * factor if _is_inexact(tensor) else (tensor.double() * factor).to(tensor.dtype)


def _is_inexact(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


@untraced
def start(
    tensors: Sequence[torch.Tensor], how: Reduction, *, inplace: bool = False, waits: bool = False
) -> Handle:
    """Start an allreduce whose result is a list of tensors."""
    domain, label = domain_of(how.process_set), label_of(how.kind, how.name)
    given = [require_values(require_dense(tensor, label)) for tensor in tensors]
    if inplace:
        require_writable(given, label)
    if how.op not in GATHERED:
        for tensor in given:
            spec_of(label, tensor, domain.policy)  # raises if the dtype cannot be summed
        domain.client.memory.require_apart(label, given, inplace)
        explain_manual_sum(domain.client, given)
    compression = resolve_compression(domain.client, how.compression)
    description = f"{how.op.value} of {', '.join(map(describe, given))}"
    if compression is not Compression.none:
        description += f" as {compression.name}"
    inputs = [scale(tensor.detach(), how.prescale) for tensor in given]
    exact = how.op is Average and not all(map(_is_inexact, given))
    direct = inplace and how.prescale == 1.0 and not exact and how.op not in GATHERED
    guards = [(VersionGuard(tensor), tensor) for tensor in given]

    # Calls without a name rotate through several, so that they do not wait for each other.
    shapes, turns = digest(description), 1 if how.name else MAX_IN_FLIGHT
    known = domain.client.features.get(_GatheredShapes if how.op in GATHERED else _Shapes)
    pads = not known.admit((label, domain.policy.ranks), shapes, given, turns)

    def send(header: Header, copies: list[torch.Tensor] | None = None) -> Stage:
        sent, is_direct = inputs if copies is None else copies, direct and copies is None
        turn = "" if how.name else f".{header.turn % turns}"
        name = f"{header.channel}/padded" if header.pads else f"{header.channel}/{shapes}{turn}"
        if how.op in GATHERED:
            gathered = f"{header.channel}/gathered{turn}"  # its buffers have common lengths
            sums, collect = _gather_and_reduce(domain, gathered, sent, how.op)
        elif exact:
            sums, collect = _average_integers(domain, header, name, sent, compression)
        elif header.pads:
            sums, collect = start_padded_sums(domain, name, sent, how.op is Average, compression)
        else:
            one, writes = sent[0] if len(sent) == 1 else sent, direct or copies is not None
            handle = domain.sum(
                one, name, average=how.op is Average, inplace=writes, compression=compression
            )
            sums, collect = (
                [handle],
                (lambda: [handle.wait()]) if one is not sent else handle.wait,
            )

        def finish() -> list[torch.Tensor]:
            for guard, tensor in () if is_direct else guards:
                guard.require_same(tensor, label)
            results = [scale(each, how.postscale) for each in collect()]
            if not inplace:
                return results
            if not is_direct or header.pads or how.postscale != 1.0:
                for tensor, result in zip(given, results, strict=True):
                    with torch.inference_mode(tensor.is_inference()):
                        tensor.data.copy_(result)
            return given

        return sums, finish

    def send_early(header: Header) -> Stage:
        return send(header, [each.clone(memory_format=torch.contiguous_format) for each in inputs])

    is_small = sum(tensor.nbytes for tensor in given) <= _MAX_EARLY_BYTES
    would_block = how.op in GATHERED and not waits and not all(each.is_cpu for each in given)
    device = given[0].device if given else None
    call = Call(
        domain,
        label,
        description,
        send,
        waits=waits,
        device=device,
        any_order=not how.name,
        pads=pads,
        slots=turns,
        early_stage=send_early if is_small and not would_block else None,
    )
    for tensor in () if waits else given:  # the second stage will use this memory
        domain.client.memory.add(label, tensor, inplace, call.header.handle)
    return call


def _gather_and_reduce(
    domain: Domain, name: str, tensors: list[torch.Tensor], op: ReduceOp
) -> Stage:
    places = range(len(domain.ranks))
    started = [
        start_packed(domain, f"{name}.{i}", each, dict.fromkeys(places, each.shape))
        for i, each in enumerate(tensors)
    ]

    def finish() -> list[torch.Tensor]:
        return [
            GATHERED[op](torch.stack(list(unpack().values())).to(tensor.device))
            for tensor, (_, unpack) in zip(tensors, started, strict=True)
        ]

    return [handle for handle, _ in started], finish


def _average_integers(
    domain: Domain, header: Header, name: str, tensors: list[torch.Tensor], compression: Compressor
) -> Stage:
    """Start the means of a list that has integer tensors, which are rounded toward zero.

    The servers round down. So quotients and remainders are summed apart, which cannot overflow,
    together with a 1 from each rank.
    """

    def start_sum(name: str, tensor: torch.Tensor, average: bool, codec: Compressor) -> Stage:
        if header.pads:
            return start_padded_sums(domain, name, [tensor], average, codec)
        handle = domain.sum(tensor, name, average=average, inplace=not average, compression=codec)
        return [handle], lambda: [handle.wait()]

    stages = []
    for i, tensor in enumerate(tensors):
        if _is_inexact(tensor):
            stages.append(start_sum(f"{name}.{i}", tensor, True, compression))
        else:
            wide = tensor.long().flatten()
            quotient = wide.div(_BASE, rounding_mode="trunc")
            parts = torch.cat([quotient, wide - quotient * _BASE, wide.new_ones(1)])
            stages.append(start_sum(f"{name}.{i}", parts, False, Compression.none))

    def mean_of(tensor: torch.Tensor, sums: torch.Tensor) -> torch.Tensor:
        if _is_inexact(tensor):
            return sums
        ranks = int(sums[-1]) if domain.client.session.elastic else len(domain.ranks)
        quotient, remainder = sums[:-1].view(2, *tensor.shape)
        rest = quotient % ranks * _BASE + remainder
        floor = quotient // ranks * _BASE + rest // ranks
        mean: torch.Tensor = floor + ((floor < 0) & (rest % ranks != 0))
        return mean.to(tensor.dtype)

    def finish() -> list[torch.Tensor]:
        sums = [collect()[0] for _, collect in stages]
        return list(map(mean_of, tensors, sums, strict=True))

    return [handle for handles, _ in stages for handle in handles], finish
