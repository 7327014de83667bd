"""The table of the settings that do not apply to a feature, and the warnings that say so."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from gradsum.settings.table import Settings
from gradsum.worker.features.conflicts import (
    FSDP,
    LOCAL_STEPS,
    PROCESS_GROUPS,
    SPARSE,
    SPLIT,
    TABLES,
    TORCH_DDP,
    WAVES,
    Feature,
)

COPIED_GRADIENTS: Final = Feature("gradients that are copied anyway")
MANUAL_ALL_REDUCES: Final = Feature("all-reduces outside of a backward pass")
MANUAL_SUMS: Final = Feature("push_pull() or Horovod's allreduce()")
UNBOUNDED_SLACK: Final = Feature("slack=None")

_IS_REQUESTED: Final[dict[str, Callable[[Settings], bool]]] = {
    "checksum": lambda s: s.checksum and not (s.keys and s.encrypt),
    "compression": lambda s: s.compression != "none",
    "drift": lambda s: s.drift in ("error", "warn"),
    "local": lambda s: s.local == "group",  # launchers choose "relay" on their own
    "schedule": lambda s: s.schedule != "gradsum",
    "share_gradients": lambda s: s.share_gradients,
    "trace": lambda s: s.trace is not None,
}

_COMPARE: Final = "call gradsum.assert_in_sync(model) to compare replicas"
_KEYS: Final = "set GRADSUM_KEYS, whose encryption detects corruption"
_OPTIMIZER: Final = "unset it, or use DistributedOptimizer without slack and window"
_RELAY: Final = "GRADSUM_LOCAL=relay sums within each machine, but with +ef or +nesterov use off"

IGNORED: Final[dict[Feature, dict[str, str]]] = {
    COPIED_GRADIENTS: {
        "share_gradients": "it needs uncompressed CPU gradients and a server that shares memory, "
        "without GRADSUM_LOCAL=group"
    },
    FSDP: {"local": "FSDP reduces within its mesh on its own", "share_gradients": _OPTIMIZER},
    LOCAL_STEPS: {"local": _RELAY, "share_gradients": _OPTIMIZER},
    MANUAL_ALL_REDUCES: {"drift": _COMPARE},
    MANUAL_SUMS: {
        "compression": "pass compression= to the call",
        "drift": _COMPARE,
        "local": _RELAY,
        "share_gradients": _OPTIMIZER,
    },
    PROCESS_GROUPS: {"share_gradients": _OPTIMIZER},
    SPARSE: {"compression": "only the dense gradients are compressed"},
    SPLIT: {
        "checksum": f"it covers the sums, but not what workers send to each other: {_KEYS}",
        "local": "it covers only the parameters that are not split",
    },
    TABLES: {
        "checksum": _KEYS,
        **dict.fromkeys(
            ("compression", "local", "schedule", "trace"), "it covers only the other parameters"
        ),
    },
    TORCH_DDP: {"share_gradients": _OPTIMIZER},
    UNBOUNDED_SLACK: {"compression": "pass a number as slack"},
    WAVES: {"share_gradients": _OPTIMIZER},
}
"""The remedy for each setting. All-reduces report ``compression`` themselves, at the first sum."""


def describe_ignored(settings: Settings, feature: Feature) -> Iterator[str]:
    """Yield a warning for each setting that the user has set, and that ``feature`` ignores."""
    for name, remedy in IGNORED.get(feature, {}).items():
        if _IS_REQUESTED[name](settings):
            yield f"{_format_setting(settings, name)} does not apply to {feature.title}; {remedy}"


def _format_setting(settings: Settings, name: str) -> str:
    return f"the setting {name} (GRADSUM_{name.upper()}={getattr(settings, name)})"
