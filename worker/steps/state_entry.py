"""Carries the state of step listeners in optimizer state dicts, as gradsum's entry.

torch has no hook for the state dict of an optimizer that gradsum has not seen yet, so those methods
are wrapped. torch.distributed.checkpoint (DCP) keeps only "state" and "param_groups", and loads
only the keys that the target has already. Its wrappers preserve the entry, and refuse split models.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.compat import patches
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.stack import list_first_arguments
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.events import (
    DCP_MODULE,
    StepFollower,
    get_record,
    install_step_hooks,
    list_followers,
    records,
)
from gradsum.worker.steps.optimizer_wrappers import find_inner_optimizers, unwrap_optimizer
from gradsum.worker.steps.split_state import (
    SPLIT_HINT,
    find_split_state,
    label_optimizer_state,
    select_optimizer_state,
)
from gradsum.worker.tensors.layouts import match_state_dict
from gradsum.worker.tensors.saved_state import (
    KEY,
    SHARED,
    SavedEntry,
    SavedState,
    pack_entry,
    rank_key,
    unpack_entry,
    upgrade_entry,
)

in_transit: dict[int, SavedEntry] = {}
"""The entries of the optimizers that DCP is saving or loading, by ``id(optimizer)``."""


def _name_followers(optimizer: Optimizer) -> Iterator[tuple[str, StepFollower]]:
    """Yield the trackers of an optimizer, each with the unique key of its listener's state."""
    seen: Counter[str] = Counter()
    for tracker in reversed(list_followers(optimizer)):  # a resumed run may not have the older ones
        name = tracker.listener.state_name
        yield f"{name}{seen[name] or ''}", tracker
        seen[name] += 1


def announce_load(optimizer: Optimizer, shared: dict[str, Any]) -> None:
    """Show an optimizer's listeners the shared state that is about to be loaded."""
    for name, tracker in _name_followers(unwrap_optimizer(optimizer)):
        if name in shared:
            tracker.listener.prepare_load(shared[name])


def select_site_state(local: dict[str, Any]) -> dict[str, Any]:
    """Return what a rank's counterparts on other nodes can use of its own state.

    That is the state of sharded local steps, whose global parameters are stored by rank.
    """
    return {
        n: state for n, state in local.items() if n.startswith("local_sgd") and "common" in state
    }


def adopt_site_state(entry: SavedEntry, node: Node) -> SavedEntry:
    """Return an entry in which a missing rank has the ``select_site_state`` of its counterpart."""
    ranks = [int(key.removeprefix("rank")) for key in entry if key.startswith("rank")]
    column = [rank for rank in ranks if rank % node.size == node.local_rank]
    if node.rank in column or not column:
        return entry
    return entry | {rank_key(node.rank): (select_site_state(unpack_entry(entry, min(column))[1]),)}


def restore_listener(tracker: StepFollower) -> None:
    """Pass a listener any state that was loaded before its tracker was created."""
    patch_dcp()
    for source, record in list(records.items()):
        target = tracker.optimizer or source
        if record.loaded and tracker.follows(target) and _share_state_dict(source, target):
            name = next(name for name, t in _name_followers(target) if t is tracker)
            state = _take_state(source, name, _find_rank(target))
            if state is not None:
                tracker.listener.load_state(target, state)


def _take_state(source: Optimizer, name: str, rank: int) -> SavedState | None:
    """Remove one listener's state from the loaded optimizer checkpoint, and return it."""
    record = get_record(source)
    shared, local = unpack_entry(record.loaded, rank)
    rest = {
        key: {owner: state for owner, state in states.items() if owner != name}
        for key, (states,) in record.loaded.items()
    }
    record.loaded = {key: (states,) for key, states in rest.items() if states}
    return SavedState(shared[name], local.get(name, {})) if name in shared else None


def _find_rank(optimizer: Optimizer) -> int:
    """Return the rank under which an optimizer's per-rank state is saved."""
    return next((t.session.rank for t in list_followers(optimizer) if t.session), 0)


def _share_state_dict(first: Optimizer, second: Optimizer) -> bool:
    """Return whether two optimizers are the same, or one is a wrapper around the other."""
    return (
        first is second
        or first in find_inner_optimizers(second)
        or second in find_inner_optimizers(first)
    )


def _find_wrapper_entry(optimizer: Optimizer) -> SavedEntry:
    """Return gradsum's entry in the state dict that a wrapper around ``optimizer`` is loading.

    A wrapper's own ``load_state_dict`` is only patched once the wrapper is tracked. Until then it
    may drop the entry, so the entry is read from the arguments in its stack frame.
    """
    if not _has_overrides(Optimizer):
        return {}
    for wrapper, state_dict in (a for a in list_first_arguments("load_state_dict") if len(a) == 2):
        if (
            isinstance(wrapper, Optimizer)
            and isinstance(state_dict, dict)
            and not get_record(wrapper).loading
            and _share_state_dict(wrapper, optimizer)
            and (entry := in_transit.get(id(wrapper)) or state_dict.get(KEY))
        ):
            return dict(entry)
    return {}


def _has_overrides(base: type[Optimizer]) -> bool:
    """Return whether any subclass has a ``load_state_dict`` that might drop gradsum's entry."""
    return any(
        kind.load_state_dict is not base.load_state_dict or _has_overrides(kind)
        for kind in base.__subclasses__()
    )


@untraced
def _state_dict(original: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    prepare_dcp_loading()
    state_dict = original(optimizer, *args, **kwargs)
    if not isinstance(state_dict, dict) or KEY in state_dict:  # the base class has added it
        return state_dict
    state_dict = label_optimizer_state(optimizer, state_dict)
    entry, states = get_record(optimizer).loaded, SavedState({}, {})
    for name, tracker in _name_followers(optimizer):
        state = tracker.listener.save_state(optimizer)
        if state is not None:
            states.shared[name], states.local[name] = state
            entry = pack_entry(states, _find_rank(optimizer))
    if in_transit.get(id(optimizer)) == {}:
        in_transit[id(optimizer)] = entry
    if not entry:
        return state_dict
    patch_dcp()
    return state_dict | {KEY: entry}


@untraced
def _load_state_dict(
    original: Callable[..., Any], optimizer: Any, state_dict: Any, *args: Any, **kwargs: Any
) -> Any:
    record = get_record(optimizer)
    if record.loading or not isinstance(state_dict, dict):
        return original(optimizer, state_dict, *args, **kwargs)
    state_dict = select_optimizer_state(optimizer, state_dict)
    # The script may have got it from broadcast_object(), or from a file of gathered state.
    state_dict = match_state_dict(optimizer, state_dict, fused_only=True)
    entry = in_transit.get(id(optimizer)) or state_dict.get(KEY, record.inherited)
    entry = entry or _find_wrapper_entry(optimizer)
    # A wrapper that returns the state dict of its inner optimizer has saved that one's entry.
    inner = [get_record(held) for held in find_inner_optimizers(optimizer) if list_followers(held)]
    record.loading = True
    for held in inner:
        held.inherited = entry
    try:
        rest = {key: value for key, value in state_dict.items() if key != KEY}
        result = original(optimizer, rest if KEY in state_dict else state_dict, *args, **kwargs)
    finally:
        record.loading = False
        for held in inner:
            held.inherited = {}
    record.loaded = upgrade_entry(entry)
    for name, tracker in _name_followers(optimizer):
        tracker.listener.load_state(optimizer, _take_state(optimizer, name, _find_rank(optimizer)))
    if record.loaded:
        install_step_hooks()  # the next step invalidates unclaimed state
        patch_dcp()
    return result


def observe_state_dicts(optimizer: Optimizer | None = None) -> None:
    """Patch all optimizers to preserve gradsum's entry in their state dicts. Idempotent.

    The class of ``optimizer`` is patched as well, since it may override them without ``super()``.
    """
    if optimizer is not None:
        prepare_dcp_loading()  # a refusal at the first checkpoint would lose work
    methods: dict[Any, Callable[..., Any]] = {
        patches.OPTIMIZER_SAVE: _state_dict,
        patches.OPTIMIZER_LOAD: _load_state_dict,
    }
    for patch, around in methods.items():
        patch.install(around)
        if optimizer is not None and hasattr(type(optimizer), patch.name):
            owner = next(base for base in type(optimizer).__mro__ if patch.name in vars(base))
            patch.install_on(owner, around)


def prepare_dcp_loading() -> None:
    """If the program uses DCP, let it load gradsum's state, which only a checkpoint may have."""
    if DCP_MODULE in sys.modules:
        _patch_loading()


def patch_dcp() -> None:
    """Patch DCP to save and load gradsum's state, now or when it is imported. Idempotent."""
    _patch_loading()
    patches.DCP_GET_OPTIMIZER.install(_get_optimizer_state)
    patches.DCP_PLAN_SAVE.install(_refuse_split_state)


def _patch_loading() -> None:
    patches.DCP_PLAN_LOAD.install(_set_up_planner)
    patches.DCP_LOAD_OPTIMIZER.install(_load_optimizer_state)


def _refuse_split_state(
    original: Callable[..., Any], planner: Any, state_dict: Any, *args: Any, **kwargs: Any
) -> None:
    if label := find_split_state(state_dict):
        raise UsageError(
            f"torch.distributed.checkpoint cannot save a split model: it would treat {label} as "
            "replicated, and keep only one rank's part",
            hint=SPLIT_HINT,
        )
    original(planner, state_dict, *args, **kwargs)


def _keys(optimizers: Sequence[Any]) -> dict[str, int]:
    """Map the checkpoint key of each optimizer's gradsum state to its key in ``in_transit``."""
    return {f"{KEY}{i or ''}": id(unwrap_optimizer(opt)) for i, opt in enumerate(optimizers)}


def _get_optimizer_state(
    original: Callable[..., Any], model: Any, optimizers: Any, info: Any
) -> Any:
    keys = _keys(optimizers)
    if in_transit.keys() & keys.values():  # loading a full state dict reads the current one
        return original(model, optimizers, info)
    in_transit.update({ident: {} for ident in keys.values()})
    try:
        state = original(model, optimizers, info)
    finally:
        entries = {key: in_transit.pop(ident, None) for key, ident in keys.items()}
    return state and state | {key: entry for key, entry in entries.items() if entry}


def _load_optimizer_state(
    original: Callable[..., Any], model: Any, optimizers: Any, state: Any, info: Any
) -> None:
    keys, rest = _keys(optimizers), dict(state or {})  # None on a rank that gets a broadcast
    in_transit.update({ident: rest.pop(key, {}) or {SHARED: ({},)} for key, ident in keys.items()})
    try:
        original(model, optimizers, rest, info)
    finally:
        for ident in keys.values():
            in_transit.pop(ident, None)


def _set_up_planner(
    original: Callable[..., Any],
    planner: Any,
    state_dict: Any,
    metadata: Any = None,
    *args: Any,
    **kwargs: Any,
) -> None:
    paths = getattr(metadata, "planner_data", None)
    if isinstance(paths, dict):
        stored: dict[tuple[Any, ...], set[str]] = {}
        for path in paths.values():
            if len(path) > 1 and str(path[-2]).rstrip("0123456789") == KEY:
                stored.setdefault(tuple(path[:-1]), set()).add(path[-1])
        _match_entries(state_dict, (), {p: keys for p, keys in stored.items() if SHARED in keys})
    original(planner, state_dict, metadata, *args, **kwargs)


def _match_entries(
    node: Any, path: tuple[Any, ...], stored: dict[tuple[Any, ...], set[str]]
) -> None:
    """Adjust the gradsum entries of a target state dict to the keys that the checkpoint has.

    The checkpoint may have no entry, an entry for fewer ranks, or an entry for an optimizer that is
    not wrapped yet.
    """
    if isinstance(node, list):
        for index, child in enumerate(node):
            _match_entries(child, (*path, index), stored)
    elif isinstance(node, dict):
        for key, child in list(node.items()):
            below = (*path, str(key))
            if str(key).startswith(KEY) and isinstance(child, dict) and SHARED in child:
                node[key] = {name: child[name] for name in child.keys() & stored.get(below, ())}
            else:
                _match_entries(child, below, stored)
        for (*parent, key), names in stored.items():
            if tuple(parent) == path and key not in node:
                own = rank_key(dist.get_rank()) if dist.is_initialized() else None
                node[key] = {name: ({},) for name in ([SHARED, own] if own in names else names)}
