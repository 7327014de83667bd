"""Gathers among the ranks of one node that need neither the coordinator nor a process group.

They use the store in which the node's process group has met, so they also work after the job has
failed in the middle of a collective.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from gradsum.errors import StallTimeout
from gradsum.proto.codec import pack, unpack
from gradsum.ranges import format_ranges
from gradsum.worker.features.nodes import Node
from gradsum.worker.polling import poll

if TYPE_CHECKING:  # some builds of torch have no torch.distributed
    from gradsum.worker.compat.c10d import Store

_POLL_INTERVAL: Final = 0.01


class NodeStore:
    """The ranks of this node. ``init_node_group`` registers it."""

    def __init__(self, store: Store, node: Node, timeout: float) -> None:
        self.node = node
        self._store, self._timeout = store, timeout
        self._turns: Counter[str] = Counter()

    def share(self, key: str, value: Any) -> Any:
        """Return the first rank's value for a key that is used once. That rank does not wait."""
        key = f"gradsum/{key}"
        if not self.node.local_rank:
            self._store.set(key, pack(value).hex())
        for _ in poll(self._timeout, _POLL_INTERVAL):
            if self._store.check([key]):
                return unpack(bytes.fromhex(self._store.get(key).decode()))
        peer = f"worker {self.node.ranks[0]}"
        raise StallTimeout(f"{peer} has not reached {key!r}", peer=peer, hint="see its log")

    def mark(self, key: str) -> None:
        """Note that this rank has reached a key that is used once, without waiting."""
        if self.node.local_rank:
            self._store.set(f"gradsum/{key}/{self.node.rank}", "1")

    def wait_for_marks(self, key: str, timeout: float) -> bool:
        """Return whether all ranks but the first call ``mark`` in time."""
        keys = [f"gradsum/{key}/{rank}" for rank in self.node.ranks[1:]]
        return not keys or any(self._store.check(keys) for _ in poll(timeout, _POLL_INTERVAL))

    def gather(self, tag: str, value: Any, timeout: float | None = None) -> dict[int, Any]:
        """Return the value of each rank of the node.

        Raises:
            StallTimeout: If a rank has not called this in time, also on a rank that comes later.
        """
        self._turns[tag] += 1
        if self.node.size == 1:
            return {self.node.rank: unpack(pack(value))}
        prefix = f"gradsum/{tag}/{self._turns[tag]}"
        keys = {rank: f"{prefix}/{rank}" for rank in self.node.ranks}
        self._store.set(keys[self.node.rank], pack(value).hex())
        for _ in poll(self._timeout if timeout is None else timeout, _POLL_INTERVAL):
            missing = [rank for rank, key in keys.items() if not self._store.check([key])]
            if not missing:
                break
        # The first rank that stops waiting decides for all.
        verdict = self._store.compare_set(prefix, "", format_ranges(missing) if missing else "none")
        if (late := verdict.decode()) != "none":
            raise StallTimeout(
                f"rank {late} of this node has not reached {tag!r} in time",
                peer=f"worker {late}",
                hint="see that rank's log",
            )
        return {r: unpack(bytes.fromhex(self._store.get(key).decode())) for r, key in keys.items()}
