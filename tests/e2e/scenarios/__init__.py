"""Scenarios over real processes, one module a kind; ``collect`` finds them."""

from __future__ import annotations

from importlib import import_module
from typing import Final

from torch.distributed import ProcessGroup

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

EARLY: Final = not hasattr(ProcessGroup, "shutdown")
"""Whether this torch is older than 2.7."""

NOT_EARLY: Final = (
    "sealed",
    "settings",
    "sharded",
    "hooks_that_a_compiled_model_does_not_call_are_an_error",
    "sparse_gradients_refuse_split_and_sharded_models",
    "drift_is_found_between_replicas_of_shards",
    "compare_with_hsdp",
    "outcomes_of_fsdp",
    "a_sharded_node_with_nan_fails_alone",
)
"""What needs a newer one: FSDP2 with hooks; hooks that stay with their module when compiled."""


def collect() -> dict[str, Scenario]:
    """All scenarios by name, in order."""
    found: dict[str, Scenario] = {}
    missing = NOT_EARLY if EARLY else ()
    for kind in (kind for kind in KINDS if kind not in missing):
        for name, act in vars(import_module(f"{__name__}.{kind}")).items():
            for each in getattr(act, "scenarios", ()) if name not in missing else ():
                found[each.name] = each
    return found
