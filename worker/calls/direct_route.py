"""Lets the workers of a job send past the relays that ``local=auto`` has started."""

from __future__ import annotations

from gradsum.settings.table import Settings
from gradsum.worker.calls.client import Client


def is_auto(settings: Settings) -> bool:
    """Return whether the user has left it to gradsum how a machine sums its gradients."""
    is_from_launcher = settings.auto_relay and settings.origin("local") == "GRADSUM_LOCAL"
    return settings.local == "auto" or (settings.local == "relay" and is_from_launcher)


def request_direct_route(client: Client) -> None:
    """Ask for a plan without relays, before the first sum with a shard route."""
