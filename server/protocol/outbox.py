"""Outbox: the control records that a shard sends to its workers (F4). No I/O.

Records are collected, and ``drain`` returns them for one envelope per worker. Receipts and stable
notes may wait for others; any other record is sent at once. A sum that leaves meanwhile says what
the receipt would have said. Grants are computed only when records are sent, and only those worth a
message.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from gradsum.proto import peer
from gradsum.scheduler.transfer.credit import SHORT
from gradsum.server.protocol.events import SendSum
from gradsum.server.protocol.flow import Flow

BATCH: Final = 4096  # records in one envelope; more would exceed its size limit

PATIENT: Final = frozenset({peer.Stable, peer.Queued})
"""Other records that may wait for others: they stop timers of tenths of a second."""

Tell = Callable[[int, Any], None]
"""Type of ``Outbox.tell``, which queues a record for a rank."""


class Outbox:
    """Records by rank, in order."""

    __slots__ = ("_flow", "_more", "_pressing", "_receipts", "_records")

    def __init__(self, flow: Flow) -> None:
        self._flow = flow
        self._records: dict[int, list[Any]] = {}
        self._receipts: dict[int, dict[tuple[int, int], peer.Receipt]] = {}  # by key and slice
        self._more = False
        self._pressing = False

    def tell(self, rank: int, record: Any) -> None:
        """Queue a record for a worker."""
        if type(record) is peer.Receipt:
            self._receipts.setdefault(rank, {})[record.key, record.slice] = record
            return
        if type(record) not in PATIENT:
            self._pressing = True
        self._records.setdefault(rank, []).append(record)

    def answer(self, sums: list[SendSum]) -> list[SendSum]:
        """Sums leave: who gets one needs no receipt for its push, unless the sum takes long."""
        for each in sums:
            receipts = self._receipts.get(each.rank)
            if receipts is not None and each.header.length <= SHORT:
                receipts.pop((each.header.key, each.header.slice), None)
                if not receipts:
                    del self._receipts[each.rank]
        return sums

    def close(self, rank: int) -> None:
        """The worker is gone."""
        self._records.pop(rank, None)
        self._receipts.pop(rank, None)

    def drain(self, now: float) -> dict[int, list[Any]]:
        """The records to send now by rank, grants and heartbeats included."""
        if self._flow.due(now):
            for rank in self._flow.ranks:
                self.tell(rank, peer.Ping())
                self.tell(rank, self._flow.grant(rank, now))
        for rank, credit in self._flow.grants(now):
            self.tell(rank, credit)
        receipts, self._receipts = self._receipts, {}
        for rank, found in receipts.items():
            self._records.setdefault(rank, []).extend(found.values())
        leaving, self._records = self._records, {}
        for rank, records in leaving.items():
            if len(records) > BATCH:
                leaving[rank], self._records[rank] = records[:BATCH], records[BATCH:]
        self._more = bool(self._records)
        self._pressing = False
        return leaving

    @property
    def waiting(self) -> bool:
        """Whether records are queued."""
        return bool(self._records or self._receipts)

    def pressing(self, now: float) -> bool:
        """Whether a worker waits for a record."""
        return self._more or self._pressing or self._flow.pressing(now)

    def next_deadline(self, now: float) -> float:
        """When ``drain`` is due; at once if the last envelope was full."""
        return now if self._more else self._flow.next_deadline(now)
