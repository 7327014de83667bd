"""Tells the subclasses of trackers that only log from those that call collectives.

The first kind would repeat its output on each rank of a node, and the second would hang on one
rank alone. Only their code shows the difference before they run.
"""

from __future__ import annotations

import re
from typing import Any, Final

from gradsum.worker.steps.user_code import list_methods, list_used_names

_COLLECTIVE: Final = re.compile(
    r"_?(predict|evaluate|prediction_step|evaluation_loop|save_model|save_state|full_tensor)$"
    r"|.*(gather|barrier|broadcast|all_?reduce|reduce_scatter|all_to_all|push_pull)"
    r"|(reduce|scatter|wait_for_everyone|pad_across_processes|.*main_process_first)$"
)
_USE_OF_SHARDS: Final = re.compile(r".*(model|generate|state_dict|parameters)")


def may_call_collectives(callback: Any, *, is_sharded: bool) -> bool:
    """Return whether a callback's own code, or the user's code that it calls, names one."""
    for name in list_used_names(callback, list_methods(callback)):
        if _COLLECTIVE.match(name) or (is_sharded and _USE_OF_SHARDS.match(name)):
            return True
    return False
