"""A communication hook of DDP over Gloo that sends one copy of the gradients out of each site."""

from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, cast

import torch
import torch.distributed as dist
from torch.distributed import GradBucket  # type: ignore[attr-defined]

BUCKET_MB: Final = 1  # small buckets keep all three stages and the backward pass busy at once


def _create_subgroup(partition: list[list[int]]) -> dist.ProcessGroup:
    """Create a group for each part of all ranks, and return this rank's."""
    own, _ = dist.new_subgroups_by_enumeration(partition)
    return cast(dist.ProcessGroup, own)


class SiteHook:
    """Averages a bucket by a reduce-scatter, an all-reduce between the sites, and an all-gather.

    Each stage has its own process group, so the stages of different buckets overlap. Sites must be
    of equal size. Gloo has no reduce-scatter that sends each part only once, so that is an
    all-to-all and a local sum.
    """

    def __init__(self, sites: list[list[int]]) -> None:
        """Create the process groups. All ranks must call this, with the ranks of each site."""
        self._size = len(sites[0])
        counterparts = [list(ranks) for ranks in zip(*sites, strict=True)]
        self._scattering = _create_subgroup(sites)
        self._crossing = _create_subgroup(counterparts)
        self._gathering = _create_subgroup(sites)
        # One thread for each group starts its collectives in the same order on all ranks.
        self._sender, self._receiver = ThreadPoolExecutor(1), ThreadPoolExecutor(1)

    def average(self, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Start to average a bucket. DDP compares the annotations with these types."""
        buffer = bucket.buffer()
        result: torch.futures.Future[torch.Tensor] = torch.futures.Future()
        sent = self._sender.submit(self._send, buffer)
        self._receiver.submit(self._receive, sent, buffer, result)
        return result

    def _send(self, buffer: torch.Tensor) -> tuple[torch.Tensor, Any]:
        padding = -len(buffer) % self._size
        whole = torch.nn.functional.pad(buffer, (0, padding)) if padding else buffer
        copies = torch.empty_like(whole)
        dist.all_to_all_single(copies, whole, group=self._scattering)
        part = copies.view(self._size, -1).sum(0).div_(dist.get_world_size())
        return part, dist.all_reduce(part, group=self._crossing, async_op=True)

    def _receive(
        self,
        sent: Future[tuple[torch.Tensor, Any]],
        buffer: torch.Tensor,
        result: torch.futures.Future[torch.Tensor],
    ) -> None:
        try:
            part, work = sent.result()
            work.wait()
            whole = part.new_empty(self._size * len(part))
            dist.all_gather(list(whole.chunk(self._size)), part, group=self._gathering)
            result.set_result(whole[: len(buffer)])
        except Exception as error:  # else the backward pass would wait for ever
            result.set_exception(error)  # type: ignore[arg-type]
