"""Keeps the coordinator until the other machines have read the status for their summaries."""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Mapping
from typing import Any, Final

PATIENCE: Final = 1.5  # seconds; a distant machine needs several round trips to connect and ask
INTERVAL: Final = 0.05


def wait_for_readers(
    fetch: Callable[[], Mapping[str, Any] | None], hosts: Container[str], patience: float = PATIENCE
) -> None:
    """Wait until ``hosts`` have stopped their servers, which they do after reading the status."""
    deadline = time.monotonic() + patience
    while time.monotonic() < deadline:
        status = fetch()
        if status is None or not any(server["host"] in hosts for server in status["servers"]):
            return
        time.sleep(INTERVAL)
