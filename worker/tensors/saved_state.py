"""The entry that gradsum adds to a state dict.

The entry is ``{"shared": (state,), "rank3": (state,)}``. torch.distributed.checkpoint stores equal
keys of different ranks once, so per-rank state has the rank in its key. It stores a tuple as one
object, so the loading process need not know the structure in advance.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

KEY: Final = "gradsum"
SHARED: Final = "shared"
COMPRESSION: Final = "compression"
"""In an optimizer's entry: the prefix of the states that hold residuals."""

type SavedEntry = dict[str, Any]


class SavedState(NamedTuple):
    """CPU tensors and plain values to checkpoint.

    shared: equal on all ranks. local: this rank's own; empty if another rank saved the checkpoint.
    """

    shared: dict[str, Any]
    local: dict[str, Any]


def rank_key(rank: int) -> str:
    """Return the state dict key under which a rank's local state is saved."""
    return f"rank{rank}"


def pack_entry(state: SavedState, rank: int) -> SavedEntry:
    """Build gradsum's state dict entry from the shared state and the local state of ``rank``."""
    return {SHARED: (state.shared,), rank_key(rank): (state.local,)}


def unpack_entry(entry: Mapping[str, Any], rank: int) -> SavedState:
    """Extract the shared state and the local state of ``rank`` from a state dict entry."""
    (shared,), (local,) = entry.get(SHARED, ({},)), entry.get(rank_key(rank), ({},))
    return SavedState(shared, local)


def upgrade_entry(entry: SavedEntry) -> SavedEntry:
    """Convert gradsum's checkpoint entry from the format of release 0.1 to the current one.

    Its residuals are marked as including the loss scale. Newer entries are returned unchanged.
    """
    if "tensors" not in entry:
        return entry
    tensors = {
        name.removeprefix("/"): {
            "residual": held.get("rest"),
            "momentum": held.get("momentum"),
            "scaled": True,
        }
        for name, held in entry["tensors"].items()
    }
    return pack_entry(SavedState({COMPRESSION: {}}, {COMPRESSION: tensors}), entry["rank"])


def without_local(state_dict: dict[str, Any]) -> dict[str, Any]:
    """Return an optimizer's state dict without per-rank state, to send it to other ranks."""
    if KEY not in state_dict:
        return state_dict
    return state_dict | {KEY: {SHARED: state_dict[KEY].get(SHARED, ({},))}}


def with_residuals(received: dict[str, Any], own: dict[str, Any], rank: int) -> dict[str, Any]:
    """Return another rank's optimizer state dict with the gradient residuals of ``own``."""
    if KEY not in received:
        return received
    local = unpack_entry(own.get(KEY, {}), rank).local
    kept = {name: state for name, state in local.items() if name.startswith(COMPRESSION)}
    return received | {KEY: received[KEY] | {rank_key(rank): (kept,)}}
