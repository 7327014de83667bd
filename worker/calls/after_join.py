"""Lets the ranks sum again once all of them have called ``join()`` (E7).

The ranks have made different numbers of calls and steps. Every counter by which they match their
calls therefore takes its highest value, and the wrapped optimizers with their GradScalers and
schedulers take the state that belongs to the final weights. If any rank uses a feature whose state
cannot be aligned, sums stay refused.
"""

from __future__ import annotations

import hashlib
from typing import Any, NamedTuple

from gradsum.proto.codec import pack
from gradsum.worker.calls import broadcast
from gradsum.worker.calls.auto_compression import AutoCompression
from gradsum.worker.calls.client import Client
from gradsum.worker.features.components import WrappedOptimizer
from gradsum.worker.features.conflicts import SUMS_AFTER_JOIN, find_conflict
from gradsum.worker.tensors.compression import require_compressor


class _Report(NamedTuple):
    """What a rank tells the others before the sums resume."""

    obstacle: str
    digest: bytes  # of its counters
    scalers: list[dict[str, Any] | None]  # the state of each optimizer's GradScaler
    compression: str | None  # the choice of compression="auto", if this rank has taken part in it


def reopen(client: Client, last: int, steps_differ: bool) -> None:
    """Align this rank with the others and resume its sums. ``last`` has the final weights."""
    session = client.session
    if not session.joined:  # training alone
        return
    optimizers = client.optimizers() if steps_differ else []
    counters = _counters(client)
    digest = hashlib.blake2b(pack(sorted(counters.items())), digest_size=8).digest()
    scalers = [optimizer.find_scaler() for optimizer in optimizers]
    automatic = client.features.find(AutoCompression)
    mine = _Report(
        _obstacle(client, optimizers),
        digest,
        [None if scaler is None else scaler.state_dict() for scaler in scalers],
        None if automatic is None else automatic.compressor.name,
    )
    gathered = session.gather("join: counters", tuple(mine))
    seen = {rank: _Report(*report) for rank, report in gathered.items()}
    obstacles = [report.obstacle for report in seen.values() if report.obstacle]
    if len({tuple(map(bool, report.scalers)) for report in seen.values()}) > 1:
        obstacles.append("a GradScaler that some ranks have not used yet")
    if obstacles:
        session.refuse_sums(obstacles[0])
        return
    for scaler, state in zip(scalers, seen[last].scalers, strict=True):
        if scaler is not None:  # ranks with different scales would unscale one mean differently
            scaler.load_state_dict(state)
    if chosen := next((report.compression for report in seen.values() if report.compression), None):
        client.features.keep(AutoCompression(require_compressor(chosen)))
    senders = {report.digest: rank for rank, report in sorted(seen.items(), reverse=True)}
    for root in sorted(senders.values()) if len(senders) > 1 else ():
        _raise_counters(client, broadcast.value(client, counters, root, "counters after join"))
    for optimizer in optimizers:
        broadcast.optimizer_state(client, optimizer, last)
        optimizer.copy_schedulers(client, last)
    if session.reopen():
        client.catch_up()


def _obstacle(client: Client, optimizers: list[WrappedOptimizer]) -> str:
    """Return the feature that prevents sums after ``join()``, or an empty string."""
    if conflict := find_conflict(SUMS_AFTER_JOIN, client.features):
        return conflict[0].other.title
    can_send = all(map(broadcast.can_send_state, optimizers))
    return "" if can_send else "an optimizer whose state cannot be broadcast"


def _counters(client: Client) -> dict[tuple[str, str], int]:
    """Return this rank's counters by kind and name."""
    counters = {("call", name): count for name, count in client.turns.items()}
    counters |= {("session", name): count for name, count in client.session.counters().items()}
    for component in client.components:
        counters.update(component.get_counters())
    return counters


def _raise_counters(client: Client, theirs: dict[tuple[str, str], int]) -> None:
    """Raise each counter to another rank's value, if that is higher."""
    for (kind, name), count in theirs.items():
        if kind == "call":
            client.turns[name] = max(client.turns.get(name, 0), count)
    client.session.raise_counters({n: c for (kind, n), c in theirs.items() if kind == "session"})
    for component in client.components:
        component.raise_counters(theirs)
