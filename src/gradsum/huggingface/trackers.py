"""Tells the subclasses of trackers that only log from those that call collectives.

The first kind would repeat its output on each rank of a node, and the second would hang on one
rank alone. Unless a callback declares which it is, the names in its code decide.
"""

from __future__ import annotations

import logging
import re
from typing import Any, Final

from gradsum.worker.steps.user_code import list_methods, list_used_names

_LOG = logging.getLogger("gradsum.worker")

DECLARATION: Final = "gradsum_calls_collectives"  # an attribute of a callback
_COLLECTIVE: Final = re.compile(
    r"_?(predict|evaluate|prediction_step|evaluation_loop|save_model|save_state|full_tensor)$"
    r"|.*(gather|barrier|broadcast|all_?reduce|reduce_scatter|all_to_all|push_pull)"
    r"|(reduce|scatter|wait_for_everyone|pad_across_processes|.*main_process_first)$"
)
_USE_OF_SHARDS: Final = re.compile(r".*(model|generate|state_dict|parameters)")


def may_call_collectives(callback: Any, *, is_sharded: bool) -> bool:
    """Return what a callback declares, or else whether the code that it runs names one."""
    if (declared := getattr(callback, DECLARATION, None)) is not None:
        return bool(declared)
    for name in list_used_names(callback, list_methods(callback)):
        if _COLLECTIVE.match(name) or (is_sharded and _USE_OF_SHARDS.match(name)):
            return True
    return False


def log_guess(callback: Any, calls_collectives: bool) -> None:
    """Say where a subclass runs that has declared nothing, and how to change that."""
    is_stock = type(callback).__module__.startswith("transformers.")
    if is_stock or getattr(callback, DECLARATION, None) is not None:
        return
    choice = "on the leader only, since it seems to call no collective"
    if calls_collectives:
        choice = "on every rank of the leader's node, since it seems to call a collective"
    text = "%s runs %s. If that is wrong, set %s = %s in its class"
    _LOG.info(text, type(callback).__name__, choice, DECLARATION, not calls_collectives)
