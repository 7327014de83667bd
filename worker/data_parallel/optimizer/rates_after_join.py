"""Refuses a step with unequal learning rates, once ``join()`` has ended an uneven epoch.

``join()`` copies the rates, but not the counter from which a scheduler or the script computes the
next ones. They may part at any later step, so each step compares them. The comparison is a sum,
which travels beside the gradients, and which does not wait for ranks that have joined again.
"""

from __future__ import annotations

import zlib
from typing import Any

import torch

from gradsum.errors import MismatchError
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.data_parallel.optimizer.divergence_checks import format_rate
from gradsum.worker.tensors.wire_bytes import spec_of


class RatesAfterJoin:
    """Compares the learning rates of one optimizer across ranks, before each update."""

    def __init__(self, client: Client, group: str) -> None:
        self._client = client
        self._group = group
        self._rates = ""
        self._started: Sum | None = None
        self.enabled = False

    def begin_comparison(self, groups: list[dict[str, Any]]) -> None:
        """Send a hash of the rates. Those on a device are left out, since reading them waits."""
        if not self.enabled:
            return
        rates = [group.get("lr") for group in groups]
        on_host = [rate for rate in rates if not isinstance(rate, torch.Tensor) or rate.is_cpu]
        self._rates = ", ".join(map(format_rate, on_host))
        ballot = torch.tensor([1, self._hash_rates()], dtype=torch.int64, device="cpu")
        (entry,) = self._client.enter([spec_of(f"{self._group}.rates", ballot, Policy(), 1, None)])
        self._started = entry.sum(
            self._client.session, ballot, ballot, average=False, priority=HIGHEST_PRIORITY
        )

    def require_equal(self) -> None:
        """Wait for the comparison that has begun, if any. Call it after sending the gradients.

        Raises:
            MismatchError: If the ranks that take this step have different rates.
        """
        started = self._started
        if started is None:
            return
        self._started = None
        started.handle.wait()
        voters, total = started.finish().tolist()
        if total != voters * self._hash_rates():
            rank = self._client.session.rank
            raise MismatchError(
                f"learning rates of {self._group} differ between ranks after join(), which does "
                f"not copy schedulers: rank {rank} has {self._rates}",
                hint="after `last = gradsum.join()`, call `scheduler.load_state_dict("
                "gradsum.broadcast_object(scheduler.state_dict(), last))`, or broadcast your own "
                "count of steps",
            )

    def _hash_rates(self) -> int:
        return zlib.crc32(self._rates.encode())
