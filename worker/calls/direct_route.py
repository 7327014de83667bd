"""Lets the workers of a job send past the relays that ``local=auto`` has started (L6)."""

from __future__ import annotations

from gradsum.settings.table import Settings
from gradsum.worker.calls.client import Client
from gradsum.worker.interfaces import Routes


def is_auto(settings: Settings) -> bool:
    """Return whether the user has left it to gradsum how a machine sums its gradients."""
    return settings.local == "auto" or settings.has_auto_relay


def request_direct_route(client: Client) -> None:
    """Ask for a plan without relays, before the first sum with a shard route.

    Returns when that plan is in force, when the job keeps its relays, or after a few seconds.
    Other ranks need not call it.
    """
    if (routes := _find_routes(client)) is not None:
        routes.request_direct()


def require_relays(client: Client) -> None:
    """Bring back relays that stand by, and keep them until the job ends.

    Registering a compressed tensor does this by itself. Other ranks need not call it.
    """
    if (routes := _find_routes(client)) is not None:
        routes.require_relays()


def _find_routes(client: Client) -> Routes | None:
    """Return the session's requests, or None if it has no coordinator."""
    client.session.check()
    return client.session.routes
