"""Scenarios over real processes, one module a kind; ``collect`` finds them."""

from __future__ import annotations

from importlib import import_module
from typing import Final

from tests.e2e.stage import Scenario

KINDS: Final = (
    "ahead",
    "api_semantics",
    "backend",
    "call_options",
    "calls",
    "comparison",
    "verification",
    "compressed",
    "condensed",
    "config",
    "crossing",
    "ddp",
    "drift",
    "dtypes",
    "early_data",
    "freezing",
    "grouped",
    "habits",
    "holders",
    "late_division",
    "lengths",
    "lifecycle",
    "numerics",
    "outcomes",
    "pipelines",
    "ported",
    "horovod_calls",
    "relayed",
    "residuals",
    "reslicing",
    "running",
    "sealed",
    "settings",
    "sharded",
    "sparse",
    "sparse_features",
    "threads",
    "together",
    "training",
    "unused_rows",
)


def collect() -> dict[str, Scenario]:
    """All scenarios by name, in order."""
    found: dict[str, Scenario] = {}
    for kind in KINDS:
        for act in vars(import_module(f"{__name__}.{kind}")).values():
            for each in getattr(act, "scenarios", ()):
                found[each.name] = each
    return found
