"""Tells which callbacks only report, and on which ranks of the leader's node they run.

A stock tracker runs on the leader alone. A subclass may call collectives, which would hang there,
so it runs on all ranks of the node unless it declares otherwise.
"""

from __future__ import annotations

from typing import Any, Final

from transformers import PrinterCallback, ProgressCallback

_DECLARATION: Final = "gradsum_calls_collectives"  # an attribute of a callback


def is_reporter(callback: Any) -> bool:
    """Return whether a callback is the progress bar, a tracker or a subclass of a tracker."""
    is_tracker = any(map(_is_stock_tracker, type(callback).__mro__))
    return is_tracker or type(callback) in (PrinterCallback, ProgressCallback)


def reports_on_node(callback: Any) -> bool:
    """Return whether a callback is a reporter that needs the other ranks of its node."""
    if not is_reporter(callback):
        return False
    if (declared := getattr(callback, _DECLARATION, None)) is not None:
        return bool(declared)
    return not type(callback).__module__.startswith("transformers.")


def _is_stock_tracker(cls: type) -> bool:
    return cls.__module__.startswith("transformers.integrations")
