"""The forward and backward pass of sharded experts.

A forward pass reads the token counts from the device once, gathers them from all ranks, and makes
two all-to-all exchanges; the backward pass makes two more. A token is sent once to each other rank
that has any of its experts, together with its routing, and that rank returns one weighted sum.
With ``by_machine``, each exchange has two hops; see ``machines``.

All ranks must make the same exchanges in the backward pass, so they build the same autograd nodes
even if they have no tokens, no experts, or nothing that requires a gradient.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.model_parallel.moe.adapters import pop_adapters_checksum
from gradsum.worker.model_parallel.moe.experts import count_indices
from gradsum.worker.model_parallel.moe.huggingface import run_sorted, uses_grouped_mm
from gradsum.worker.model_parallel.moe.kernels import avoid_empty_groups, find_row_experts
from gradsum.worker.model_parallel.moe.placement import GENERATION, Sharding
from gradsum.worker.model_parallel.moe.routing_table import DTYPES, Call, Row, decode_call
from gradsum.worker.model_parallel.moe.statistics import pop_padding, record_routing

_numbers = itertools.count(1)


def run_experts(
    experts: nn.Module,
    sharding: Sharding,
    forward: Callable[..., Tensor],
    hidden: Tensor,
    index: Tensor,
    weights: Tensor,
    *,
    takes_sorted: bool = False,
) -> Tensor:
    """Return the weighted sum of each token's experts.

    ``forward`` is the original method or, if ``takes_sorted``, one like ``forward_sorted``.
    """
    if not (hidden.dim() == index.dim() == 2 and len(hidden) == len(index)) or (
        index.shape != weights.shape
    ):
        raise UsageError(
            f"{sharding.name!r} expects shapes [tokens, width], [tokens, k] and [tokens, k], "
            f"got {list(hidden.shape)}, {list(index.shape)} and {list(weights.shape)}"
        )
    trainable = [p for p in experts.parameters() if p.requires_grad]
    adapted = (getattr(experts, name) for name in getattr(experts, "parametrizations", ()))
    trainable += [weight for weight in adapted if weight.requires_grad]
    route = _Route(experts, sharding, hidden, index.long(), weights, bool(trainable))
    record_routing(experts, route.counts, route.dropped)
    if sharding.advice:
        sharding.advice.give(sharding.num_experts, index.shape[1])
    if sharding.group.size == 1 and route.assignments and hidden.is_cpu and not takes_sorted:
        return forward(experts, hidden, index, weights)

    anchor = hidden.new_empty(0, requires_grad=route.inputs_need_grad)
    rows, row_weights = _dispatch(route, hidden, index, weights, anchor)
    if not route.assignments:
        output = rows
    else:
        output = run_local_experts(
            experts, forward, rows, route.loads, row_weights, takes_sorted=takes_sorted
        )
    output, idle = output.to(hidden.dtype), [] if route.assignments else trainable
    anchor = hidden.new_empty(0, requires_grad=route.needs_grad)
    result: Tensor = _combine(route, _attach(output, anchor, row_weights, *idle))
    return result


def run_local_experts(
    experts: nn.Module,
    forward: Callable[..., Tensor],
    rows: Tensor,
    loads: list[int],
    row_weights: Tensor,
    *,
    takes_sorted: bool = False,
) -> Tensor:
    """Return the weighted output for each of ``rows``, which are sorted by local expert."""
    if takes_sorted:
        return forward(experts, rows, loads) * row_weights
    if forward_sorted := getattr(experts, "forward_sorted", None):
        output: Tensor = forward_sorted(rows, loads)
        return output * row_weights
    if uses_grouped_mm(experts, forward):
        return run_sorted(experts, rows, loads) * row_weights

    def run(counts: list[int], rows: Tensor, weights: Tensor) -> Tensor:
        return forward(experts, rows, find_row_experts(rows, counts)[:, None], weights)

    return avoid_empty_groups(run, loads, rows, row_weights)


def create_empty_inputs(row: list[int], device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    """Return inputs without tokens for the pass that another rank's ``row`` describes."""
    call = decode_call(row)
    return (
        torch.empty(0, call.width, dtype=DTYPES[call.dtype], device=device),
        torch.empty(0, call.top_k, dtype=torch.int64, device=device),
        torch.empty(0, call.top_k, dtype=DTYPES[call.weights_dtype], device=device),
    )


class _Selection:
    """Rows selected from a tensor of ``size`` rows, with repetitions."""

    def __init__(self, index: Tensor, size: int) -> None:
        self.index, self.size = index, size
        self._order = index.argsort(stable=True)
        counts = count_indices(index, size)
        self._offsets = counts.cumsum(0) - counts

    def sum(self, rows: Tensor) -> Tensor:
        """Sum the selected ``rows`` by their origin.

        Unlike ``index_add``, this is deterministic on devices and accumulates in float32.
        """
        if not len(rows):
            return rows.new_zeros(self.size, rows.shape[1])
        return nn.functional.embedding_bag(
            self._order, rows.detach().contiguous(), self._offsets, mode="sum"
        )


class _Hop(NamedTuple):
    """One all-to-all: the rows of the pool that it sends, and the counts for each member."""

    sent: _Selection
    send_counts: list[int]
    recv_counts: list[int]


def _mark_targets(targets: Tensor, size: int) -> Tensor:
    """Return which tokens go to each of ``size`` members, given each assignment's member."""
    marks = targets.new_zeros(size + 1, len(targets), dtype=torch.bool)
    return marks.scatter_(0, targets.T, True)[:-1]


def _create_hop(marks: Tensor, send_counts: list[int], recv_counts: list[int]) -> _Hop:
    tokens = marks.shape[1]
    positions = _nonzero(marks.flatten(), sum(send_counts))
    return _Hop(_Selection(positions % max(tokens, 1), tokens), send_counts, recv_counts)


def _gather_table(experts: nn.Module, sharding: Sharding, own: Row, device: str) -> list[Row]:
    """Return the rows of all members. Raise MismatchError if their calls differ."""
    group = sharding.group
    if generation := vars(experts).get(GENERATION):
        encoded = generation.gather_rows(experts, own.encode(), device)
        finished = own.decode_other(next(filter(None, encoded))).remove_tokens()
        table = [own.decode_other(values) if values else finished for values in encoded]
    else:
        encoded = group.all_gather_ints(own.encode(), f"the forward pass of {sharding.name!r}")
        table = [own.decode_other(values) for values in encoded]
    for rank, row in zip(group.ranks, table, strict=True):
        if row.call != own.call:
            raise MismatchError(
                f"rank {group.ranks[group.index]} calls {sharding.name!r} with {own.call}, "
                f"but rank {rank} with {row.call}",
                hint="all ranks must make every forward pass, also in evaluation, "
                "with the same autocast and no_grad settings and the same active adapters",
            )
    return table


class _Route:
    """Where the tokens of one forward pass go. Creating it is a collective call.

    A rank's *pool* consists of its own tokens, followed by those that it has received.
    """

    assigned: _Selection
    """The pool's row for each assignment to a local expert; set by the dispatch."""

    def __init__(
        self,
        experts: nn.Module,
        sharding: Sharding,
        hidden: Tensor,
        index: Tensor,
        weights: Tensor,
        trainable: bool,
    ) -> None:
        self.sharding = sharding
        group = sharding.group
        owners = sharding.find_owners(index)
        wanted = _mark_targets(owners, group.size)
        wanted[group.index] = False
        crossing = wanted[:0]
        if sharding.machines:
            gateways = sharding.machines.get_targets(index.device).across[owners]
            crossing = _mark_targets(gateways, group.size)
        assigned = count_indices(index.flatten(), sharding.num_experts + 1)
        dropped = assigned[-1:] - pop_padding(experts)
        parts = [wanted.sum(1), crossing.sum(1), assigned[:-1], dropped]
        on_host = torch.cat(parts).cpu().split([len(part) for part in parts])
        wanted_counts, crossing_counts, self.counts, dropped = on_host
        self.dropped = int(dropped)

        call = Call(
            width=hidden.shape[1],
            top_k=index.shape[1],
            dtype=DTYPES.index(hidden.dtype),
            weights_dtype=DTYPES.index(weights.dtype),
            grad_enabled=int(torch.is_grad_enabled()),
            adapters=pop_adapters_checksum(experts),
        )
        own = Row(
            call,
            next(_numbers),
            inputs_need_grad=hidden.requires_grad or weights.requires_grad,
            is_trainable=trainable,
            wanted=wanted_counts.tolist(),
            crossing=crossing_counts.tolist(),
            assigned=self.counts.tolist(),
        )
        table = _gather_table(experts, sharding, own, hidden.device.type)
        self._number = table[0].number
        self.loads = [sum(row.assigned[e] for row in table) for e in sharding.local_experts]
        self.assignments = sum(self.loads)
        self.inputs_need_grad = any(row.inputs_need_grad for row in table)
        self.needs_grad = self.inputs_need_grad or any(row.is_trainable for row in table)
        if sharding.machines:
            arriving = [row.crossing[group.index] for row in table]
            self._hops = [_create_hop(crossing, own.crossing, arriving)]
            self._second_counts = sharding.machines.count_second_hop(table)
        else:
            arriving = [row.wanted[group.index] for row in table]
            self._hops = [_create_hop(wanted, own.wanted, arriving)]

    def send_tokens(self, hidden: Tensor, index: Tensor, weights: Tensor) -> list[Tensor]:
        """Send the tokens with their routing to the ranks of their experts, and return the pools.

        The second hop is planned here, since it depends on the routing that the first delivers.
        """
        pools = self.scatter([hidden, index, weights], "forward")
        if machines := self.sharding.machines:
            owners = self.sharding.find_owners(pools[1].long())
            neighbors = machines.get_targets(index.device).within[owners]
            marks = _mark_targets(neighbors, self.sharding.group.size)
            self._hops.append(_create_hop(marks, *self._second_counts))
            pools = self._send_hop(self._hops[-1], pools, "forward")
        return pools

    def scatter(self, tensors: list[Tensor], phase: str) -> list[Tensor]:
        """Send the rows of each tensor the way of their tokens, and return the pools."""
        for hop in self._hops:
            tensors = self._send_hop(hop, tensors, phase)
        return tensors

    def _send_hop(self, hop: _Hop, tensors: list[Tensor], phase: str) -> list[Tensor]:
        rows = [tensor.index_select(0, hop.sent.index) for tensor in tensors]
        received = self._exchange(rows, hop.send_counts, hop.recv_counts, phase)
        return [torch.cat(pair) for pair in zip(tensors, received, strict=True)]

    def reduce(self, pools: list[Tensor], phase: str) -> list[Tensor]:
        """Send the rows of each pool back to their ranks, and return the sums for each token."""
        for hop in reversed(self._hops):
            kept = hop.sent.size
            rows = [pool[kept:] for pool in pools]
            received = self._exchange(rows, hop.recv_counts, hop.send_counts, phase)
            pairs = zip(received, pools, strict=True)
            pools = [hop.sent.sum(part).add_(pool[:kept]) for part, pool in pairs]
        return pools

    def _exchange(
        self, tensors: list[Tensor], send: list[int], recv: list[int], phase: str
    ) -> list[Tensor]:
        """Exchange the rows of tensors of any dtypes in a single all-to-all."""
        group = self.sharding.group
        what = f"the {phase} pass of {self.sharding.name!r}, dispatch {self._number}"
        if len(tensors) == 1:
            return [group.all_to_all(tensors[0], send, recv, what)]
        unit = max(t.element_size() for t in tensors)
        widths = [t.shape[1] * t.element_size() for t in tensors]
        *starts, total = itertools.accumulate((w + -w % unit for w in widths), initial=0)

        def unpack(packed: Tensor) -> list[Tensor]:
            fields = zip(tensors, starts, widths, strict=True)
            return [packed.narrow(1, start, width).view(t.dtype) for t, start, width in fields]

        packed = tensors[0].new_empty(sum(send), total, dtype=torch.uint8)
        if total > sum(widths):
            packed.zero_()
        for field, tensor in zip(unpack(packed), tensors, strict=True):
            field.copy_(tensor)
        # The first tensor has most of the bytes, which condense only under its dtype.
        received = group.all_to_all(packed.view(tensors[0].dtype), send, recv, what)
        return unpack(received.view(torch.uint8))


class _Dispatch(torch.autograd.Function):
    """Turn tokens into one row for each assignment to a local expert, sorted by expert."""

    @staticmethod
    def forward(
        ctx: Any, route: _Route, hidden: Tensor, index: Tensor, weights: Tensor, anchor: Tensor
    ) -> tuple[Tensor, Tensor]:
        hidden, index, weights = route.send_tokens(hidden, index.int(), weights)
        local = route.sharding.local_experts
        experts = index.flatten() - local.start
        slots = _nonzero((experts >= 0) & (experts < len(local)), route.assignments)
        slots = slots[experts[slots].argsort(stable=True)]
        route.assigned = _Selection(slots // index.shape[1], len(hidden))
        ctx.route, ctx.slots, ctx.shape = route, slots, weights.shape
        rows = hidden.index_select(0, route.assigned.index)
        return rows, weights.view(-1, 1).index_select(0, slots)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, rows: Tensor, row_weights: Tensor) -> Any:
        weights = row_weights.new_zeros(ctx.shape)
        weights.view(-1, 1).index_copy_(0, ctx.slots, row_weights)
        hidden, weights = ctx.route.reduce([ctx.route.assigned.sum(rows), weights], "backward")
        return None, hidden, None, weights, None


class _Attach(torch.autograd.Function):
    """Make the experts' output depend on the dispatch, and give ``idle`` parameters zero gradients.

    Non-reentrant checkpointing recomputes when a saved tensor is first read, and stops after the
    last one is saved. Saving ``anchor`` makes both happen between the same exchanges on all ranks.
    """

    @staticmethod
    def forward(ctx: Any, output: Tensor, anchor: Tensor, weights: Tensor, *idle: Tensor) -> Tensor:
        ctx.save_for_backward(anchor)
        ctx.idle = idle
        return output.view_as(output)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        _ = ctx.saved_tensors
        return grad, None, None, *map(torch.zeros_like, ctx.idle)


class _Combine(torch.autograd.Function):
    """Sum the experts' outputs for each token, on the token's rank."""

    @staticmethod
    def forward(ctx: Any, route: _Route, output: Tensor) -> Tensor:
        ctx.route = route
        return route.reduce([route.assigned.sum(output)], "forward")[0]

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> Any:
        (pool,) = ctx.route.scatter([grad], "backward")
        return None, pool.index_select(0, ctx.route.assigned.index)


_dispatch: Callable[..., Any] = _Dispatch.apply
_attach: Callable[..., Any] = _Attach.apply
_combine: Callable[..., Any] = _Combine.apply


def _nonzero(mask: Tensor, count: int) -> Tensor:
    """Return the positions of the ``count`` true entries without synchronizing with the device."""
    targets = mask.cumsum(0).mul_(mask)  # false entries all go to slot 0
    positions = torch.arange(len(mask), device=mask.device)
    return positions.new_empty(count + 1).scatter_(0, targets, positions)[1:]
