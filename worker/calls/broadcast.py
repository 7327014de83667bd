"""Broadcasts parameters, optimizer state and Python values from the root rank to the others.

Rules:

- Bits are sent, not sums, so every dtype and every NaN arrives unchanged.
- All CPU tensors of a call are in flight together. Those of a device are sent in batches, through
  ``BUFFERS`` pinned buffers. Ranks may form different batches, but they keep the order of the
  tensors, so the first unfinished tensor never waits for a buffer.
- Tensors are overwritten in place and keep their strides.
- A name that has had many shapes sends further ones padded, so that the job's names stay bounded.
- A broadcast of optimizer state does not change parameters. The state gets the layout of the
  receiver's parameters.
- Names or shapes that differ between ranks raise MismatchError on every rank (I1).
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

import torch

from gradsum.errors import GradsumError, UsageError
from gradsum.integers import require_int
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.policy import BROADCAST, Policy
from gradsum.scheduler.plan.table import TensorSpec, require_name
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.padded_calls import PaddedBroadcast
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.calls.same_names import Signature, entries, require_same
from gradsum.worker.compat.modules import EXTRA_STATE, plain_name
from gradsum.worker.interfaces import Handle
from gradsum.worker.protocol.transfers import Ready, Sink
from gradsum.worker.tensors.broadcast_batches import Batch, split_batches
from gradsum.worker.tensors.bulk import defer_collection
from gradsum.worker.tensors.foreign import is_foreign, prepare_broadcast
from gradsum.worker.tensors.holders import find_copied_slice, get_holders, group_by_holders
from gradsum.worker.tensors.layouts import match_state_dict
from gradsum.worker.tensors.parameter_names import is_pair
from gradsum.worker.tensors.saved_state import KEY, with_residuals, without_local
from gradsum.worker.tensors.serialization import decode, encode
from gradsum.worker.tensors.sinks import Discard
from gradsum.worker.tensors.wire_bytes import (
    dtype_name,
    host_copy,
    require_dense,
    require_writable,
    spec_of,
    wire_bytes,
)

type Named = Mapping[str, Any] | Iterable[tuple[str, torch.Tensor]]

BUFFERS: Final = 2
"""Batches in flight: one crosses the network while the other is copied."""


def parameters(client: Client, params: Named, root: int = 0, prefix: str = "Parameter.") -> None:
    """Overwrite tensors, in place, with those of the root; see ``api.broadcast_parameters``."""
    client.session.check()
    client.apply_delayed_steps()
    if client.session.outside:
        return  # a rank that joins a running job receives them with its State
    root = require_rank(client, root)
    named = list(_pairs(params))
    if client.split and (copied := find_copied_slice(named)):
        raise UsageError(
            f"cannot broadcast a copy of {copied.name!r}, which is split over the ranks: the "
            "root's rows would overwrite those of the others",
            tensor=copied.name,
            hint="pass model.state_dict() or model.named_parameters(), without clone() or cpu()",
        )
    pairs = [(f"{prefix}{name}", tensor) for name, tensor in named]
    common = group_by_holders(pairs, client.session.rank)[()]
    require_same(client, f"broadcast of {prefix}*", entries(common, f"{_name_prefix(root)}/"), root)
    among_holders(client, pairs, root)
    for component in client.components:
        component.note_broadcast(tensor for _, tensor in pairs)


def among_holders(client: Client, pairs: list[tuple[str, torch.Tensor]], root: int) -> None:
    """Broadcast each tensor among its holders, from the lowest one if ``root`` is not a holder."""
    for ranks, group in group_by_holders(pairs, client.session.rank).items():
        tensors(client, group, _choose_root(root, ranks), ranks)


def _choose_root(root: int, ranks: tuple[int, ...]) -> int:
    return root if not ranks or root in ranks else ranks[0]


def tensors(
    client: Client, pairs: list[tuple[str, torch.Tensor]], root: int, ranks: tuple[int, ...] = ()
) -> None:
    """Broadcast named tensors in place among ``ranks``, or among all ranks if it is empty."""
    with defer_collection(len(pairs)):
        begin(client, pairs, root, ranks).wait()


class BroadcastHandle:
    """A handle to a pending broadcast, which is sent in batches of tensors.

    The first ``BUFFERS`` batches start immediately, and ``wait`` starts the others.
    """

    def __init__(
        self, client: Client, pairs: list[tuple[str, torch.Tensor]], policy: Policy
    ) -> None:
        self._session = client.session
        self._is_root = client.session.rank == policy.root
        self._padded: list[PaddedBroadcast] = []
        sent = [self._name_tensor(client, name, tensor, policy) for name, tensor in pairs]
        self._entries = enumerate(client.enter([spec for spec, _ in sent]), HIGHEST_PRIORITY)
        self._pending = deque(split_batches([tensor for _, tensor in sent]))
        self._reuses_buffers = len(self._pending) > BUFFERS
        self._started: deque[tuple[Batch, list[Handle]]] = deque()
        self._start_batches()

    def _name_tensor(
        self, client: Client, name: str, tensor: torch.Tensor, policy: Policy
    ) -> tuple[TensorSpec, torch.Tensor]:
        """Return the spec of a tensor, and what to send for it."""
        if (spec := client.disambiguate(spec_of(name, tensor, policy))) is not None:
            return spec, tensor
        padded = PaddedBroadcast(name, tensor, policy.root, is_root=self._is_root)
        if not self._is_root:
            self._padded.append(padded)
        return spec_of(f"{name}#{len(padded.buffer)}B", padded.buffer, policy), padded.buffer

    def done(self) -> bool:
        """Return whether ``wait`` would return or raise without blocking."""
        return not self._pending and all(h.done() for _, handles in self._started for h in handles)

    def wait(self) -> None:
        """Block until the root has sent all tensors or, on other ranks, until all have arrived."""
        try:
            while self._started:
                batch, handles = self._started[0]
                present = [handle.wait().present for handle in handles]
                if not self._is_root:
                    batch.write_tensors(present)
                self._started.popleft()
                batch.release_buffer(wait=self._reuses_buffers)
                self._start_batches()
        except GradsumError:
            with suppress(GradsumError):
                self._abandon_batches()
            raise
        while self._padded:
            self._padded.pop().write_tensor()

    def _start_batches(self) -> None:
        while self._pending and len(self._started) < BUFFERS:
            batch = self._pending.popleft()
            if self._is_root:
                handles = [self._submit(data, None, ready) for data, ready in batch.read_tensors()]
            else:
                handles = [self._submit(None, sink) for sink in batch.create_sinks()]
            self._started.append((batch, handles))

    def _abandon_batches(self) -> None:
        """Submit the remaining tensors of a failed broadcast without waiting for them.

        A job can survive a failed broadcast, and all ranks must then have counted the same number
        of rounds for each name (V2).
        """
        while self._pending:
            for tensor in self._pending.popleft().tensors:
                if self._is_root:
                    self._submit(wire_bytes(host_copy(tensor)), None)
                else:
                    self._submit(None, Discard())

    def _submit(
        self, source: memoryview | None, sink: Sink | None, ready: Ready | None = None
    ) -> Handle:
        """Submit the next tensor of the broadcast and return its handle."""
        priority, entry = next(self._entries)
        return entry.submit(self._session, source, sink, priority, ready)


def begin(
    client: Client, pairs: list[tuple[str, torch.Tensor]], root: int, ranks: tuple[int, ...] = ()
) -> BroadcastHandle:
    """Start to broadcast named tensors."""
    policy = Policy(kind=BROADCAST, root=root, ranks=tuple(sorted(ranks)))
    pairs = [(name, prepare_broadcast(t, client.session.rank == root)) for name, t in pairs]
    prefix = _name_prefix(root, *ranks)
    return BroadcastHandle(client, [(f"{prefix}/{name}", tensor) for name, tensor in pairs], policy)


def _name_prefix(*ranks: int) -> str:
    """Return the prefix of a broadcast's names: the root, and the ranks if not all take part."""
    text = ".".join(map(str, ranks))
    if len(text) > 64:  # names have a maximum length
        text = hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
    return f"broadcast/{text}"


def value(
    client: Client,
    obj: Any,
    root: int = 0,
    name: str | None = None,
    ranks: tuple[int, ...] = (),
    *,
    sparse: bool = False,
) -> Any:
    """Return the root's ``obj`` on every rank; the argument of other ranks is ignored.

    The root raises TypeError for a type that tensors/serialization.py does not list, and for
    a sparse tensor unless ``sparse`` is set.
    """
    client.session.check()
    root = require_rank(client, root)
    is_root = client.session.rank == root
    data = encode(obj, sparse=sparse) if is_root else b""
    prefix = f"object/{name or 'value'}"
    require_name(prefix)
    call = f"broadcast of the object {name or 'value'!r}"
    # Only the first call is checked, which a worker that joins an elastic job would make later.
    if not ranks and not client.session.elastic and client.turn(f"{call} {root}") == 0:
        require_same(client, call, (), root)
    size = torch.tensor(len(data), dtype=torch.int64, device="cpu")
    tensors(client, [(f"{prefix}/size", size)], root, ranks)
    length = int(size)
    # Round up, so that changing lengths register few tensor names; this wastes at most 25%.
    unit = 1 << max(length.bit_length() - 3, 0)
    capacity = -(-max(length, 1) // unit) * unit
    buffer = torch.zeros(capacity, dtype=torch.uint8, device="cpu")
    if is_root:
        wire_bytes(buffer)[:length] = data
    tensors(client, [(f"{prefix}/{capacity}", buffer)], root, ranks)
    return obj if is_root else decode(wire_bytes(buffer)[:length])


def optimizer_state(client: Client, optimizer: torch.optim.Optimizer, root: int = 0) -> None:
    """Give every rank the root's optimizer state; see ``api.broadcast_optimizer_state``."""
    client.session.check()
    if client.session.outside:
        return  # a rank that joins a running job receives it with its State
    root = require_rank(client, root)
    held = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    if client.is_split(held):
        _broadcast_split_state(client, optimizer, held, root)
        return
    require_same(client, "broadcast of an optimizer's state", _parameters(optimizer), root)
    state = optimizer.state_dict()
    received = _broadcast_state(client, without_local(state), root)
    if client.session.rank != root:
        received = with_residuals(received, state, client.session.rank)
        optimizer.load_state_dict(match_state_dict(optimizer, received))


def can_send_state(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether ``optimizer_state`` supports everything in an optimizer's state dict."""
    try:
        encode(_extract_tensors(without_local(optimizer.state_dict()), []), sparse=True)
    except TypeError, RuntimeError:
        return False
    return True


def _broadcast_split_state(
    client: Client, optimizer: torch.optim.Optimizer, held: list[torch.Tensor], root: int
) -> None:
    """Broadcast the root's hyperparameters, and each parameter's state among its holders."""
    own, rank = optimizer.state_dict(), client.session.rank
    if {key for key in own if not key.startswith(KEY)} != {"state", "param_groups"}:
        raise UsageError(
            f"cannot broadcast the state of {type(optimizer).__name__} for a model that is split "
            "over the ranks: its state dict has a custom format",
            hint="load each rank's own checkpoint instead",
        )
    groups = group_by_holders([("", parameter) for parameter in held], rank)
    signature = entries((f"parameter {i}", p) for i, (_, p) in enumerate(groups[()]))
    signature.append(("parameter groups", str(len(own["param_groups"]))))
    require_same(client, "broadcast of an optimizer's state", signature, root)
    positions = {parameter: index for index, parameter in enumerate(held)}
    states = dict(own["state"])
    for ranks, group in groups.items():
        indices = [positions[parameter] for _, parameter in group]
        mine = [states.pop(index, None) for index in indices]
        theirs = _broadcast_state(client, mine, _choose_root(root, ranks), ranks)
        states |= {index: state for index, state in zip(indices, theirs, strict=True) if state}
    shared: dict[str, Any] = {key: own[key] for key in ("param_groups", KEY) if key in own}
    received = _broadcast_state(client, without_local(shared), root)
    for options, local in zip(received["param_groups"], own["param_groups"], strict=True):
        options.update({key: local[key] for key in ("params", "param_names") if key in local})
    received = with_residuals(own | received | {"state": states}, own, rank)
    optimizer.load_state_dict(match_state_dict(optimizer, received))


def _broadcast_state(client: Client, state: Any, root: int, ranks: tuple[int, ...] = ()) -> Any:
    """Return the root's nested ``state``, whose tensors are sent without serializing them."""
    is_root = client.session.rank == root
    leaves: list[torch.Tensor] = []
    structure = _extract_tensors(state, leaves) if is_root else None
    structure = value(client, structure, root, "optimizer state", ranks, sparse=True)
    if not is_root:
        state = _allocate_tensors(structure, leaves)
    tensors(client, [(f"state/{i}", tensor) for i, tensor in enumerate(leaves)], root, ranks)
    return state


def _pairs(params: Named) -> list[tuple[str, torch.Tensor]]:
    items = params.items() if isinstance(params, Mapping) else params
    pairs: dict[str, torch.Tensor] = {}
    for item in items:
        if not is_pair(item):
            raise TypeError(
                "broadcast_parameters takes names and tensors: a state_dict, "
                "model.named_parameters() or a list of (name, tensor)"
            )
        name = plain_name(item[0])
        if name.endswith(EXTRA_STATE) and not isinstance(item[1], torch.Tensor):
            continue  # values of get_extra_state() are not broadcast, as under torch's DDP
        if name in pairs:
            raise ValueError(f"broadcast_parameters got the name {name!r:.300} twice")
        if is_foreign(item[1]) and get_holders(item[1]):
            continue  # another stage's
        if item[1] is not None:
            pairs[name] = require_dense(item[1], name)
            if not is_foreign(item[1]):  # see prepare_broadcast
                require_writable(item[1], name)
    return list(pairs.items())


def _extract_tensors(node: Any, leaves: list[torch.Tensor]) -> Any:
    """Replace each dense tensor in nested state by a marker, and append it to ``leaves``."""
    if isinstance(node, torch.Tensor) and not node.is_sparse:
        leaves.append(node)
        return ("tensor", dtype_name(node.dtype), tuple(node.shape))
    if isinstance(node, dict):
        return ("dict", [(key, _extract_tensors(child, leaves)) for key, child in node.items()])
    if isinstance(node, list | tuple):
        tag = "list" if isinstance(node, list) else "tuple"
        return (tag, [_extract_tensors(child, leaves) for child in node])
    return ("value", node)


def _allocate_tensors(structure: Any, leaves: list[torch.Tensor]) -> Any:
    """Rebuild nested state with an empty tensor for each marker, and append it to ``leaves``."""
    tag, *rest = structure
    if tag == "tensor":
        leaves.append(torch.empty(rest[1], dtype=getattr(torch, rest[0]), device="cpu"))
        return leaves[-1]
    if tag == "value":
        return rest[0]
    if tag == "dict":
        return {key: _allocate_tensors(child, leaves) for key, child in rest[0]}
    children = [_allocate_tensors(child, leaves) for child in rest[0]]
    return children if tag == "list" else tuple(children)


def _parameters(optimizer: torch.optim.Optimizer) -> Iterator[Signature]:
    """Yield the position and shape of each parameter, since optimizer state has no names."""
    for number, group in enumerate(optimizer.param_groups):
        for index, parameter in enumerate(group["params"]):
            yield f"group {number}, parameter {index}", f"{list(parameter.shape)}"


def require_rank(client: Client, root: Any) -> int:
    """Return ``root`` as an int. Raise UsageError if it is not a rank of the job."""
    rank = require_int(root, "root_rank")
    if rank not in client.session.ranks:
        raise UsageError(
            f"root_rank={rank}, but the job's ranks are {format_ranges(client.session.ranks)}"
        )
    return rank
