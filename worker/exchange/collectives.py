"""All collectives over the exchange, each made of ``move`` and at most a local reduction.

Data crosses a link once for each machine, and not for each rank. A rank has an agent on every other
machine, which is the rank at its own position there. A gather goes to the agents, which pass it on
to their neighbors. A reduction takes the same way backward. A large broadcast runs along a chain of
machines, so that each link carries one copy.

Members are numbered from 0, in the order of their group. All tensors are flat and contiguous.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import torch
from torch import Tensor

from gradsum.errors import PeerLost, StallTimeout
from gradsum.worker.exchange.payload import create_payload
from gradsum.worker.exchange.peers import Peers
from gradsum.worker.exchange.reductions import combine, divide
from gradsum.worker.exchange.transfers import DEVICE_PAUSE, Terms, Transfer, Transfers
from gradsum.worker.polling import poll
from gradsum.worker.protocol.transfers import Ready

SMALL_BYTES: Final = 64 << 10
"""Up to this size, the number of hops matters more than the bytes."""

MAX_SCRATCH: Final = 32 << 20
"""The most bytes of a tensor that a reduction processes at once."""

Parts = Mapping[int, Sequence[Tensor]]
"""Tensors by member."""

Nearby = Callable[[Parts, Parts], None]
"""Sends to neighbors and receives from them without the host, behind the current stream."""


class Collectives:
    """Runs the calls of one group on one channel, one at a time. An error fails the job.

    Args:
        places: The machine of each member, by its rank in the job and in the order of the group.
        level: The level of condensing that all members support.
        staging_bytes: That setting, which must be equal on all members.

    Attributes:
        me: The number of this member.
        has_neighbors: Whether any machine has several members.
    """

    def __init__(
        self,
        peers: Peers,
        channel: str,
        places: Mapping[int, bytes],
        level: int,
        staging_bytes: int,
    ) -> None:
        self._peers = peers
        self._ranks = tuple(places)
        self.size = len(places)
        self.me = self._ranks.index(peers.rank)
        rows: dict[bytes, list[int]] = {}
        for member, place in enumerate(places.values()):
            rows.setdefault(place, []).append(member)
        self._rows = list(rows.values())
        self._here = rows[places[peers.rank]]
        self._neighbors = [member for member in self._here if member != self.me]
        self._positions = {it: position for row in self._rows for position, it in enumerate(row)}
        self.has_neighbors = len(self._rows) < self.size
        self._agents = [self._find_agent(row, self.me) for row in self._rows]
        self._served: dict[int, list[int]] = {member: [] for member in self._here}
        for member in range(self.size):
            self._served[self._find_agent(self._here, member)].append(member)
        distant = {rank for rank, place in places.items() if place != places[peers.rank]}
        self.terms = Terms(self._ranks, distant, level, staging_bytes)
        self.transfers = Transfers(peers, channel, self.terms)
        self._scratch_bytes = min(staging_bytes // 8, MAX_SCRATCH)
        self._what = ""
        self._timeout = 0.0
        self._nearby: Nearby | None = None

    def _find_agent(self, row: Sequence[int], member: int) -> int:
        """Return the member of a machine that stands for ``member``, which may be itself."""
        return row[self._positions[member] % len(row)]

    def run_call(
        self, what: str, timeout: float, run: Callable[[], None], nearby: Nearby | None = None
    ) -> None:
        """Call ``run``, which may use the other methods. All members must give the same ``what``.

        With ``nearby``, that function moves large tensors within the machine.
        """
        self._what = what
        self._timeout = timeout
        self._nearby = nearby
        try:
            self.transfers.check(what)
            run()
        except BaseException as error:
            self._peers.report_interruption(what, error)
            raise
        finally:
            self._nearby = None

    def wait_for_device(self, event: Ready) -> None:
        """Block until the device has reached an event, within the running call's timeout."""
        for _ in poll(self._timeout, DEVICE_PAUSE):
            if event.done():
                return
            self.transfers.check(self._what)
        text = f"{self._what}: timed out after {self._timeout:g} s waiting for its own device"
        hint = "look for an earlier collective that some rank has not made"
        self._peers.fail(StallTimeout(text, peer=f"rank {self._peers.rank}", hint=hint))

    def move(self, sends: Parts, fills: Parts, relay: int | None = None) -> None:
        """Send tensors to other members and fill tensors from them, and wait for both.

        What arrives is also passed on to the member ``relay``, which must be on another machine.
        """
        near_sends = self._select_nearby(sends)
        near_fills = self._select_nearby(fills)
        relay_rank = None if relay is None else self._ranks[relay]
        started = []
        # In turn, so that they do not all send to one member first.
        for member in sorted(sends, key=lambda each: (each - self.me) % self.size):
            started.append(self._create_transfer(member, sends[member], member in near_sends))
            self.transfers.start_send(started[-1])
        for member, tensors in fills.items():
            started.append(self._create_transfer(member, tensors, member in near_fills))
            started[-1].relay = relay_rank
            self.transfers.start_receive(started[-1])
        try:
            self.transfers.wait(started, self._what, self._timeout)
        except (PeerLost, StallTimeout) as error:
            self._peers.fail(error)
        if self._nearby is not None and (near_sends or near_fills):
            self._nearby(near_sends, near_fills)

    def _select_nearby(self, parts: Parts) -> Parts:
        if self._nearby is None:
            return {}
        near = (member for member in self._neighbors if member in parts)
        return {member: parts[member] for member in near if _count(parts[member]) > SMALL_BYTES}

    def _create_transfer(self, member: int, tensors: Sequence[Tensor], is_nearby: bool) -> Transfer:
        """Return a transfer. That of ``nearby`` tensors only compares their sizes."""
        if is_nearby:
            what = f"{self._what}, with {_count(tensors)} bytes"
            return Transfer(create_payload(()), self._ranks[member], what=what)
        return Transfer(create_payload(tensors), self._ranks[member], what=self._what)

    # -- without a reduction ------------------------------------------------------------------

    def broadcast(self, tensor: Tensor, root: int) -> None:
        """Overwrite a tensor with that of ``root``."""
        chain = [self._find_agent(row, root) for row in self._rows]
        start = chain.index(root)
        chain = chain[start:] + chain[:start]
        is_small = tensor.nbytes <= SMALL_BYTES
        if self.me not in chain:
            self.move({}, {self._find_agent(self._here, root): [tensor]})
            return
        position = chain.index(self.me)
        following = chain[position + 1 :]
        if self.me == root:
            targets = following if is_small else following[:1]
            self.move({member: [tensor] for member in (*targets, *self._neighbors)}, {})
            return
        if is_small:
            self.move({}, {root: [tensor]})
        else:
            self.move({}, {chain[position - 1]: [tensor]}, following[0] if following else None)
        if self._neighbors:
            self.move({member: [tensor] for member in self._neighbors}, {})

    def all_gather(self, parts: Sequence[Tensor]) -> None:
        """Fill each member's part from that member. Parts may differ in size."""
        served = self._served[self.me]
        self.move(
            {agent: [parts[self.me]] for agent in self._agents if agent != self.me},
            {member: [parts[member]] for member in served if member != self.me},
        )
        if self._neighbors:
            gathered = [parts[member] for member in served]
            self.move(dict.fromkeys(self._neighbors, gathered), self._list_served(parts))

    def _list_served(self, parts: Sequence[Tensor]) -> Parts:
        """Return, for each neighbor, the parts of the members for which it stands."""
        return {it: [parts[member] for member in self._served[it]] for it in self._neighbors}

    def all_to_all(self, inputs: Mapping[int, Tensor], outputs: Mapping[int, Tensor]) -> None:
        """Send each input to its member, and fill each output from its member."""
        if self.me in inputs and self.me in outputs:
            outputs[self.me].copy_(inputs[self.me])
        self.move(
            {member: [tensor] for member, tensor in inputs.items() if member != self.me},
            {member: [tensor] for member, tensor in outputs.items() if member != self.me},
        )

    # -- with a reduction ---------------------------------------------------------------------

    def reduce_scatter(self, parts: Sequence[Tensor], out: Tensor, op: str) -> None:
        """Write the reduction of all members' parts for this member to ``out``."""
        length = max(self._scratch_bytes // (out.itemsize * self.size), 1)
        longest = max(part.numel() for part in parts)
        if longest <= length:
            self._reduce_window(parts, out, op)
            return
        for start in range(0, longest, length):
            window = slice(start, start + length)
            self._reduce_window([part[window] for part in parts], out[window], op)

    def _reduce_window(self, parts: Sequence[Tensor], out: Tensor, op: str) -> None:
        """Reduce within each machine in the order of its members, and then in that of machines."""
        partial = self._reduce_here(parts, op)
        own = partial.pop(self.me)
        arrived = {agent: [torch.empty_like(own)] for agent in self._agents if agent != self.me}
        self.move({member: [tensor] for member, tensor in partial.items()}, arrived)
        total = combine([own if it == self.me else arrived[it][0] for it in self._agents], op)
        out.copy_(divide(total, self.size) if op == "AVG" else total)

    def _reduce_here(self, parts: Sequence[Tensor], op: str) -> dict[int, Tensor]:
        """Return this machine's reduction for each member for which this one stands."""
        served = self._served[self.me]
        own = [parts[member] for member in served]
        if not self.has_neighbors:
            return dict(zip(served, own, strict=True))
        arrived = {member: list(map(torch.empty_like, own)) for member in self._neighbors}
        self.move(self._list_served(parts), arrived)
        rows = [own if member == self.me else arrived[member] for member in self._here]
        columns = zip(served, zip(*rows, strict=True), strict=True)
        return {member: combine(column, op) for member, column in columns}

    def all_reduce(self, tensor: Tensor, op: str) -> None:
        """Reduce a tensor in place. All members get the same bits."""
        if tensor.nbytes <= SMALL_BYTES:
            self._reduce_window([tensor] * self.size, tensor, op)
            return
        for chunks in self._list_windows(tensor):
            self._reduce_window(chunks, chunks[self.me], op)
            self.all_gather(chunks)

    def reduce(self, tensor: Tensor, root: int, op: str) -> None:
        """Reduce into the tensor of ``root``, and leave those of the other members unchanged."""
        if tensor.nbytes <= SMALL_BYTES:
            parts = [tensor[:0]] * self.size
            parts[root] = tensor
            self._reduce_window(parts, parts[self.me], op)
            return
        for chunks in self._list_windows(tensor):
            reduced = torch.empty_like(chunks[self.me])
            self._reduce_window(chunks, reduced, op)
            self.all_to_all({root: reduced}, dict(enumerate(chunks)) if self.me == root else {})

    def _list_windows(self, tensor: Tensor) -> list[Sequence[Tensor]]:
        """Cut a tensor into windows, and each window into a chunk for each member."""
        length = self._scratch_bytes // tensor.itemsize
        starts = range(0, tensor.numel(), length)
        return [tensor[start : start + length].tensor_split(self.size) for start in starts]


def _count(tensors: Sequence[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)
