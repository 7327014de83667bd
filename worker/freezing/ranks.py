"""Sums a freezer's values over the ranks that train the model, and equalizes frozen buffers."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gradsum.worker.calls import broadcast
from gradsum.worker.calls.allgather import sum_in_place
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.negotiation import Domain, digest
from gradsum.worker.data_parallel.hierarchical.unseen_groups import is_seen
from gradsum.worker.features.nodes import Node
from gradsum.worker.freezing.fingerprint import is_plain
from gradsum.worker.tensors.holders import find_holders
from gradsum.worker.tensors.stream_copies import upload


class Ranks(NamedTuple):
    """The process group of torch's DDP if there is one, or else the job, or else this process."""

    client: Client | None
    ddp: Any

    def sum_numbers(self, name: str, values: Sequence[float]) -> list[float]:
        """Return the sums over the ranks. A rank that waits in ``join()`` contributes nothing."""
        return self._sum(name, torch.tensor(values, dtype=torch.float64, device="cpu")).tolist()

    @torch.no_grad()
    def equalize(self, buffers: Sequence[tuple[str, Tensor]]) -> None:
        """Overwrite buffers with those of the first rank, as DDP does before a forward pass."""
        ignored = getattr(self.ddp, "parameters_to_ignore", ())
        named = [(f"AutoFreeze/{name}", b) for name, b in buffers if name not in ignored]
        pairs = list(zip(named, find_holders(b for _, b in named), strict=True))
        if self.client is not None and (split := [pair for pair, holders in pairs if holders]):
            broadcast.among_holders(self.client, split, 0)
        common = [b for (_, b), holders in pairs if not holders and is_plain(b)]
        if self.ddp is not None:
            position, size = self.ddp.process_group.rank(), self.ddp.process_group.size()
        elif self.client is not None:
            ranks = list(self.client.session.ranks)
            position, size = ranks.index(self.client.session.rank), len(ranks)
        if not common or (self.ddp is None and self.client is None):
            return
        # Sums stand in for a broadcast, whose root may have run out of data.
        data = [b.detach().cpu().contiguous().view(-1).view(torch.uint8) for b in common]
        own = [zlib.crc32(x) for d in data for x in (b"%d" % len(d), d.numpy().data)]
        sums = self.sum_numbers("checksums", [*(i == position for i in range(size)), *own])
        present, count = sums[:size], sum(sums[:size])
        is_equal = [total == count * value for total, value in zip(sums[size:], own, strict=True)]
        unequal = [i for i in range(len(common)) if is_equal[2 * i] and not is_equal[2 * i + 1]]
        if unequal:
            packed = torch.cat([data[i] for i in unequal]).int() * (position == present.index(1))
            parts = self._sum("buffers", packed).byte().split([len(data[i]) for i in unequal])
            for index, part in zip(unequal, parts, strict=True):
                common[index].copy_(part.clone().view(common[index].dtype).view_as(common[index]))

    def _find_encrypted_domain(self) -> Domain | None:
        """Return DDP's ranks in a job with keys, if their group is Gloo's or NCCL's own."""
        client, dist = self.client, torch.distributed
        if client is None or self.ddp is None or client.session.settings.keys is None:
            return None
        if is_seen(self.ddp.process_group) or client.features.find(Node) is not None:
            return None  # gradsum carries the group's calls, or they stay within a machine
        if (dist.get_rank(), dist.get_world_size()) != (client.session.rank, client.session.size):
            return None
        ranks = tuple(sorted(dist.get_process_group_ranks(self.ddp.process_group)))
        return Domain(client, ranks, subset=len(ranks) < client.session.size)

    def _sum(self, name: str, total: Tensor) -> Tensor:
        if (domain := self._find_encrypted_domain()) is not None:
            unique = f"AutoFreeze/{name}[{len(total)}] of {digest(str(domain.ranks))}"
            domain.sum(total, unique).wait()
        elif self.ddp is not None:
            total = upload(total, self.ddp.device)
            torch.distributed.all_reduce(total, group=self.ddp.process_group)
        elif self.client is not None:
            sum_in_place(self.client, total, f"AutoFreeze/{name}[{len(total)}]")
        return total
