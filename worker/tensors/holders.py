"""Records which ranks hold each tensor of a model that is split over the ranks.

A record is stored on the module, not on the tensor, because ``to_empty``, ``deepcopy`` and
``load_state_dict(assign=True)`` replace the tensor objects. A tensor without a record is held by
all ranks.
"""

from __future__ import annotations

import itertools
import threading
import weakref
from collections.abc import Container, Hashable, Iterable
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import get_buffer_dict, get_parameter_dict, plain_name
from gradsum.worker.compat.tensors import DisableTorchFunction, get_storage_id
from gradsum.worker.features.conflicts import SPLIT, Use

type Named = list[tuple[str, torch.Tensor]]

_ATTRIBUTE: Final = "_gradsum_holders"


class Holders(NamedTuple):
    """The place of a parameter or buffer in the unsplit model.

    Attributes:
        name: its key in the state dict of the unsplit model.
        ranks: the ranks that hold this tensor, or these rows of it. On any other rank, the tensor
            is a placeholder.
        scale: the final gradient is ``scale`` times the sum of the holders' local gradients.
        rows: start, stop and total size along dimension 0, if the tensor is a slice.
    """

    name: str
    ranks: tuple[int, ...]
    scale: float
    rows: tuple[int, int, int] | None = None

    @property
    def label(self) -> str:
        """The tensor's name in the unsplit model and any row range: ``experts.weight[4:8]``."""
        return f"{self.name}[{self.rows[0]}:{self.rows[1]}]" if self.rows else self.name


class _Record:
    """Follows one attribute of a module.

    It refers to the module's dict of parameters or buffers, since a reference to the module would
    be a cycle that delays freeing its memory.
    """

    def __init__(self, tensors: dict[str, Any], attribute: str, holders: Holders) -> None:
        self._tensors, self._attribute, self.holders = tensors, attribute, holders
        self._latest: weakref.ref[torch.Tensor] | None = None
        self.get_tensor()
        with _lock:
            _records.add(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Record, (self._tensors, self._attribute, self.holders)

    def get_tensor(self) -> torch.Tensor | None:
        tensor: torch.Tensor | None = self._tensors.get(self._attribute)
        if tensor is None:  # pruning and parametrizations move it to another attribute
            return None if self._latest is None else self._latest()
        self._latest = weakref.ref(tensor)
        return tensor


_changes = 0
_lock: Final = threading.RLock()
_records: Final[weakref.WeakSet[_Record]] = weakref.WeakSet()
_cache: Final[weakref.WeakValueDictionary[Hashable, _Record]] = weakref.WeakValueDictionary()


def set_holders(module: torch.nn.Module, attribute: str, holders: Holders | None) -> None:
    """Record which ranks hold a parameter or buffer of ``module``. None means all ranks."""
    global _changes
    _changes += 1
    parameters = get_parameter_dict(module)
    tensors = parameters if attribute in parameters else get_buffer_dict(module)
    records = vars(module).setdefault(_ATTRIBUTE, {})
    if holders is None:
        records.pop(attribute, None)
    elif attribute not in tensors:
        raise UsageError(f"{type(module).__name__} has no parameter or buffer {attribute!r}")
    else:
        ranks = tuple(sorted(set(holders.ranks)))
        records[attribute] = _Record(tensors, attribute, holders._replace(ranks=ranks))


def get_holders(tensor: torch.Tensor) -> Holders | None:
    """Return which ranks hold a parameter, buffer or detached alias, or None if it is not split."""
    return find_holders([tensor])[0]


def find_holders(tensors: Iterable[torch.Tensor]) -> list[Holders | None]:
    """Return ``get_holders`` of each tensor, with at most one pass over all records."""
    if not _records:
        return [None for _ in tensors]
    tensors = list(tensors)
    with _lock:
        found = [_look_up(tensor) for tensor in tensors]
        if all(found):
            return found
        _cache.clear()
        aliases = not all(isinstance(tensor, torch.nn.Parameter) for tensor in tensors)
        for record in _records:
            if (held := record.get_tensor()) is not None:
                _cache[id(held)] = record
                if aliases:
                    _cache[_identify_memory(held)] = record
        return [known or _look_up(tensor) for known, tensor in zip(found, tensors, strict=True)]


def any_split() -> bool:
    """Return whether any tensor in this process is marked as split across ranks."""
    return bool(_records)


def count_changes() -> int:
    """Return the number of ``set_holders`` calls so far, to detect stale cached ``Holders``."""
    return _changes


def group_by_holders(named: Named, rank: int) -> dict[tuple[int, ...], Named]:
    """Group tensors by their holders, in an order that all ranks agree on.

    The key ``()`` has the tensors without a record. The others are renamed to their labels.
    Placeholders, empty slices and tensors that only ``rank`` holds are left out.
    """
    common: Named = []
    groups: dict[tuple[int, ...], dict[str, torch.Tensor]] = {}
    seen = set()  # a state dict lists tied tensors repeatedly
    for (name, tensor), holders in zip(named, find_holders(t for _, t in named), strict=True):
        if holders is None:
            common.append((name, tensor))
        elif rank in holders.ranks and len(holders.ranks) > 1 and tensor.numel():
            if (memory := _identify_memory(tensor)) not in seen:
                seen.add(memory)
                group = groups.setdefault(holders.ranks, {})
                group[make_unique(holders.label, group)] = tensor
    return {(): common} | {ranks: sorted(groups[ranks].items()) for ranks in sorted(groups)}


def make_unique(label: str, taken: Container[str]) -> str:
    """Number a label if it is taken, as happens with models that were split separately."""
    names = (f"{label}#{count}" if count > 1 else label for count in itertools.count(1))
    return next(name for name in names if name not in taken)


@SPLIT.set_detector
def _detect_split(tensors: Iterable[torch.Tensor]) -> Use | None:
    holders = next(filter(None, find_holders(tensors)), None)
    if holders is None:
        return None
    return Use(f": {holders.label!r} is held by ranks {list(holders.ranks)}", holders.name)


def find_copied_slice(named: Named) -> Holders | None:
    """Return the record of a slice whose name and shape a tensor without a record has.

    Names may differ by a prefix, as in the state dict of a wrapper or a submodule.
    """
    slices: dict[torch.Size, list[Holders]] = {}
    with _lock:
        for record in _records:
            held, rows = record.get_tensor(), record.holders.rows
            if held is not None and rows and rows[1] - rows[0] < rows[2]:
                slices.setdefault(held.shape, []).append(record.holders)
    for (name, tensor), own in zip(named, find_holders(t for _, t in named), strict=True):
        if own is None and not isinstance(tensor, torch.nn.Parameter):
            for holders in slices.get(tensor.shape, ()):
                short, long = sorted(map(plain_name, (name, holders.name)), key=len)
                if f".{long}".endswith(f".{short}"):
                    return holders
    return None


def _look_up(tensor: torch.Tensor) -> Holders | None:
    """Return the cached ``Holders`` of ``tensor``, or None if the entry is missing or stale."""
    identify = id if isinstance(tensor, torch.nn.Parameter) else _identify_memory
    key = identify(tensor)
    record = _cache.get(key)
    if record is None or (held := record.get_tensor()) is None or identify(held) != key:
        return None
    return record.holders


def _identify_memory(tensor: torch.Tensor) -> Hashable:
    """Return a key that a tensor shares with its aliases, even if it is empty or on ``meta``."""
    try:
        with DisableTorchFunction():  # or it would wait for an update that cross_barrier delays
            return get_storage_id(tensor.untyped_storage()), tensor.storage_offset(), tensor.shape
    except RuntimeError, ValueError:  # sparse and lazy tensors have no storage
        return id(tensor)
