"""Names the broadcasts, all-to-alls and sends that are a large part of the traffic of training."""

from __future__ import annotations

from collections import Counter
from typing import Final

from gradsum.system.summary_notes import Topic, add_notes
from gradsum.worker.calls.client import Client
from gradsum.worker.steps.traffic import traffic

LARGE: Final = 0.1  # fraction of the bytes of all collectives, before coding
MIN_STEPS: Final = 3  # in which they must be large, which leaves out the loading of a checkpoint
MIN_BYTES: Final = 1 << 20


class TransferCheck:
    """Compares a rank's transfers between machines with all its bytes since its first step."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._first: int | None = None
        self._last = 0
        self._bytes: Counter[str] = Counter()
        self._steps: Counter[str] = Counter()
        self._named: set[str] = set()

    def end_step(self, moved: int) -> None:
        """Inspect a step, after which the rank's collectives have ``moved`` so many bytes."""
        transfers, traffic.transfers = dict(traffic.transfers), Counter()
        in_step, self._last = moved - self._last, moved
        if self._first is None:
            self._first = moved
            return
        least, found = max(LARGE * (moved - self._first), MIN_BYTES), []
        for kind in sorted(transfers.keys() - self._named):
            self._bytes[kind] += transfers[kind]
            self._steps[kind] += transfers[kind] >= LARGE * in_step
            if self._steps[kind] >= MIN_STEPS and self._bytes[kind] >= least:
                found.append(kind)
        if found:
            self._report(found)

    def _report(self, kinds: list[str]) -> None:
        session, settings = self._client.session, self._client.session.settings
        self._named.update(kinds)
        is_first = add_notes(settings.node, Topic.TRANSFERS, *kinds)
        is_first_machine = session.rank == settings.local_rank
        # Without drop_in, the process group has warned of these calls at its start.
        if settings.keys and settings.drop_in and is_first and is_first_machine:
            self._client.warn_once(
                "%s between machines are a large part of this job's traffic; they run on Gloo or "
                "NCCL, which keys neither encrypt nor authenticate, so use a trusted network or a "
                "tunnel (see docs/security.md)",
                " and ".join(kinds),
            )
