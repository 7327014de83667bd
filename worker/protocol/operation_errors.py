"""What an operation fails with when its round cannot become complete."""

from __future__ import annotations

from collections.abc import Iterable

from gradsum.errors import PeerLost, ProtocolError
from gradsum.proto import peer
from gradsum.scheduler.plan.policy import STATE, Policy
from gradsum.worker.protocol.rounds import Op


def gone_error(
    op: Op, ranks: Iterable[int], policy: Policy | None = None, least: int = 0
) -> PeerLost:
    """An operation waits for ranks that have left. policy: of its tensor. least: the workers
    without which the job does not continue, where it continues without some."""
    who = ", ".join(f"rank {rank}" for rank in sorted(ranks))
    text = f"tensor {op.name!r} version {op.version}: {who} has left the job"
    hint = (
        "all ranks must take equally many steps: stop by a value that all have, such as a mean of "
        "push_pull; those that run out of data first call gradsum.join()"
    )
    if policy is not None and policy.op == STATE:
        text += " before its first push could start this running value"
        hint = "the root pushes it once, and stays until a barrier() that all ranks pass"
    elif least:
        text += f", which goes on with no fewer than {least} workers (--min-workers)"
        hint = "start it again; with a lower --min-workers the others would have gone on"
    return PeerLost(text, peer=who, tensor=op.name, hint=hint)


def refusal_error(op: Op, server: int, record: peer.Nack) -> ProtocolError:
    """A server does not accept an operation's push."""
    why = "a version was skipped" if record.reason == "gap" else record.reason
    return ProtocolError(
        f"server {server} refused tensor {op.name!r} version {record.version}: {why}",
        tensor=op.name,
        peer=f"server {server}",
    )
