"""Lets the ranks sum again once all of them have called ``join()`` (protocol rule E7).

The ranks have made different numbers of calls and steps. Every counter by which they match their
calls therefore takes its highest value, and the wrapped optimizers take the state that belongs to
the final weights. If any rank uses a feature whose state cannot be aligned, sums stay refused.
"""

from __future__ import annotations

import hashlib
from typing import Any

from gradsum.proto.codec import pack
from gradsum.worker.calls import broadcast
from gradsum.worker.calls.client import Client


def reopen(client: Client, last: int, windows_differ: bool) -> None:
    """Align this rank with the others and resume its sums. ``last`` has the final weights."""
    session = client.session
    if not session.joined:  # training alone
        return
    optimizers = client.optimizers() if windows_differ else []
    counters = _counters(client)
    digest = hashlib.blake2b(pack(sorted(counters.items())), digest_size=8).digest()
    seen = session.gather("join: counters", (_obstacle(client, optimizers), digest))
    if obstacle := next((text for text, _ in seen.values() if text), ""):
        session.refuse_sums(obstacle)
        return
    senders = {digest: rank for rank, (_, digest) in sorted(seen.items(), reverse=True)}
    for root in sorted(senders.values()) if len(senders) > 1 else ():
        _raise_counters(client, broadcast.value(client, counters, root, "counters after join"))
    for optimizer in optimizers:
        broadcast.optimizer_state(client, optimizer, last)
    if session.reopen():
        client.catch_up()


def _obstacle(client: Client, optimizers: list[Any]) -> str:
    """Return the feature that prevents sums after ``join()``, or an empty string."""
    models = [each.sparse_model for each in client.gradient_owners]
    sparse = client.sparse_sums or any(model is not None for model in models)
    features = {
        "an elastic job": client.session.elastic,
        "LocalSGD, DiLoCo or slack": client.outer,
        "DistributedDataParallel": client.parallel_models,
        "the torch.distributed backend or a communication hook": client.pools,
        "sparse_gradients": sparse,
        "LossFreeBalancer": client.buffer_owners,
        "AutoFreeze": client.freezes,
    }
    found = next((feature for feature, used in features.items() if used), "")
    if not found and not all(map(broadcast.can_send_state, optimizers)):
        return "an optimizer whose state cannot be broadcast"
    return found


def _counters(client: Client) -> dict[tuple[str, str], int]:
    """Return this rank's counters by kind and name."""
    found = {("call", name): count for name, count in client.turns.items()}
    found |= {("session", name): count for name, count in client.session.counters().items()}
    for owner in list(client.gradient_owners):
        found["rates", owner.group] = owner.rates.steps
        found["discards", owner.group] = owner.discards.count
    return found


def _raise_counters(client: Client, theirs: dict[tuple[str, str], int]) -> None:
    """Raise each counter to another rank's value, if that is higher."""
    for (kind, name), count in theirs.items():
        if kind == "call":
            client.turns[name] = max(client.turns.get(name, 0), count)
    client.session.raise_counters({n: c for (kind, n), c in theirs.items() if kind == "session"})
    for owner in list(client.gradient_owners):
        owner.rates.steps = max(owner.rates.steps, theirs.get(("rates", owner.group), 0))
        owner.discards.count = max(owner.discards.count, theirs.get(("discards", owner.group), 0))
