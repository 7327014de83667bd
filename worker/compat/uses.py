"""Decides whether a call of a library needs a patch whose target is missing."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from gradsum.worker.compat.stack import DCP, is_called_from, read_all_variables

ENTRY: Final = "gradsum"  # the key of gradsum's entry in an optimizer's state dict


def scales_loss(call: partial[Any]) -> bool:
    """Return whether this calls a method of an enabled GradScaler."""
    return bool(call.args[0].is_enabled())


def shards_with_fsdp(call: partial[Any]) -> bool:
    """Return whether FSDP makes this call."""
    return is_called_from("torch.distributed.fsdp")


def adapts_with_peft(call: partial[Any]) -> bool:
    """Return whether peft makes this call."""
    return is_called_from("peft.")


def saves_entry(call: partial[Any]) -> bool:
    """Return whether this ``state_dict`` gives gradsum's entry to torch.distributed.checkpoint."""
    return is_called_from(DCP) and _has_entry(call())


def loads_entry(call: partial[Any]) -> bool:
    """Return whether torch.distributed.checkpoint was given a state dict with gradsum's entry."""
    return any(isinstance(value, dict) and _has_entry(value) for value in read_all_variables(DCP))


def reads_entry(call: partial[Any]) -> bool:
    """Return whether an argument is the metadata of a checkpoint with gradsum's entry."""
    found = (getattr(each, "planner_data", None) for each in (*call.args, *call.keywords.values()))
    return any(any(map(_has_entry, paths.values())) for paths in found if isinstance(paths, dict))


def _has_entry(keys: Iterable[Any]) -> bool:
    return any(isinstance(key, str) and key.rstrip("0123456789") == ENTRY for key in keys)
