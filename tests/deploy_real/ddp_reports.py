"""Checks the output of stock_ddp.py."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

STOCK_DDP = Path(__file__).with_name("stock_ddp.py")


def reports(said: str, size: int) -> list[dict[str, Any]]:
    """Return the reports by rank. Fail unless all ranks have the weights of a single process."""
    found = sorted(map(json.loads, re.findall(r"report (\{.*\})", said)), key=lambda r: r["rank"])
    assert [(r["rank"], r["size"]) for r in found] == [(rank, size) for rank in range(size)], said
    assert all(r["error"] < 1e-5 for r in found), said
    return found
