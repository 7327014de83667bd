"""The result of one comparison, in the form that ``make paper`` plots."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple


class Comparison(NamedTuple):
    """The seconds of each system, and those that none can beat. Ours begin with "gradsum"."""

    seconds: dict[str, float]
    limit: float
    title: str = ""

    def write(self, path: Path) -> None:
        """Save this as JSON."""
        path.write_text(json.dumps(self._asdict()), "utf-8")

    def compute_speedup(self, name: str) -> float:
        """Return the time of the fastest other system, divided by that of ``name``."""
        peers = (time for each, time in self.seconds.items() if not each.startswith("gradsum"))
        return min(peers) / self.seconds[name]
