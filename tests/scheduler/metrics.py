"""Reads the coordinator's metrics, and the queries of the dashboard."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from gradsum.scheduler.coordinator.status import answers

DASHBOARD = Path(__file__).parents[2] / "deploy" / "files" / "grafana" / "dashboard.json"


def scrape(*pictures: dict[str, Any]) -> dict[tuple[str, ...], float]:
    """Values by name and labels. The parser refuses what is no valid exposition."""
    found = {}
    for family in text_string_to_metric_families(answers.metrics(pictures).body.decode()):
        assert family.documentation
        for sample in family.samples:
            key = (sample.name, *(f"{k}={v}" for k, v in sample.labels.items()))
            assert key not in found
            found[key] = sample.value
    return found


def queries() -> Iterator[str]:
    """Every query of the dashboard."""
    dashboard = json.loads(DASHBOARD.read_text())
    collapsed = [panel for row in dashboard["panels"] for panel in row.get("panels", ())]
    for panel in (*dashboard["panels"], *collapsed):
        yield from (target["expr"] for target in panel.get("targets", ()))
    yield from (
        each["query"]["query"]
        for each in dashboard["templating"]["list"]
        if each["type"] == "query"
    )
