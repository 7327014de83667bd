"""Names for an optimizer's parameters, the same on all ranks.

Rules:

- Names come from ``named_parameters``, else from the model, else from the position in
  ``param_groups``.
- The prefix that torch.compile adds is removed, so that compiled and plain models match.
- ``named_parameters`` must name all parameters of the optimizer, and may name more.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import plain_name
from gradsum.worker.tensors.holders import find_holders


def is_pair(item: object) -> bool:
    """Return whether the item is a tuple of a name and one other value."""
    return isinstance(item, tuple) and len(item) == 2 and isinstance(item[0], str)


class UnnamedParameters(UsageError, ValueError):
    """An optimizer has parameters without a name. Horovod programs catch ValueError."""


class ParameterNames:
    """The names of one optimizer's parameters, including those added by ``add_param_group``."""

    def __init__(
        self,
        groups: list[dict[str, Any]],
        named: Iterable[tuple[str, torch.Tensor]] | None,
        model: torch.nn.Module | None,
    ) -> None:
        self._model = model
        self._in_model = {id(p) for p in model.parameters()} if model else set()
        if named is None and model is not None:
            named = model.named_parameters()
        self._by_position = named is None
        self._names: dict[int, str] = {}
        self._held: list[torch.Tensor] = []  # keeps the ids valid
        self._used: dict[str, torch.Tensor] = {}
        self._returned: set[int] = set()
        for name, parameter in _checked(named or ()):
            self._names.setdefault(id(parameter), name)
            self._held.append(parameter)
        self._require_all_named(groups)

    @property
    def model(self) -> torch.nn.Module | None:
        """The model that was given, if any."""
        return self._model

    def list_named(self) -> list[tuple[str, torch.Tensor]]:
        """Return the optimizer's parameters and, without a model, all others that were named."""
        given = [(self._names[id(p)], p) for p in self._held] if self._model is None else []
        return [*given, *self._used.items()]

    def _require_all_named(self, groups: list[dict[str, Any]]) -> None:
        positions = [position for position, p in _positions(groups) if not self._name(position, p)]
        if positions:
            raise UnnamedParameters(
                f"{len(positions)} parameters of the optimizer have no name: "
                f"{_format_names(positions)}",
                hint="pass named_parameters=model.named_parameters() of the whole model, or model=",
            )

    def _name(self, position: str, parameter: torch.Tensor) -> str | None:
        if self._by_position:
            return position
        found = self._names.get(id(parameter))
        if found is None and self._model is not None:
            self._held.append(parameter)
            named = {id(p): plain_name(n) for n, p in self._model.named_parameters()}
            found = named.get(id(parameter))
            if found is not None:
                self._names[id(parameter)] = found
        return found

    def fresh(self, groups: list[dict[str, Any]]) -> list[tuple[str, torch.Tensor]]:
        """Return the named parameters that are new since the last call.

        They are in the order of ``named_parameters``. A replacement parameter keeps the old name.
        """
        if self._returned.issuperset([id(p) for group in groups for p in group["params"]]):
            return []
        positions = list(_positions(groups))
        self._require_all_named(groups)
        found = {str(self._name(position, p)): p for position, p in positions}
        if not self._by_position:
            rank = {name: i for i, name in enumerate(self._names.values())}
            found = {name: found[name] for name in sorted(found, key=rank.__getitem__)}
        new = [(name, p) for name, p in found.items() if self._used.get(name) is not p]
        self._used.update(new)
        self._returned = {id(p) for p in self._used.values()}
        return new

    def forget(self) -> None:
        """Reset the state so that ``fresh`` returns all parameters again, for a new job."""
        self._used.clear()
        self._returned.clear()

    def require_current(self) -> None:
        """Raise UsageError if the model's parameters were replaced after wrapping.

        The optimizer would update parameters that the model does not use.
        """
        if self._model is None:
            return
        now = {id(p) for p in self._model.parameters()}
        lost = [n for n, p in self._used.items() if id(p) in self._in_model and id(p) not in now]
        if lost:
            raise UsageError(
                f"{len(lost)} parameters were replaced after wrapping: {_format_names(lost)}",
                hint="the optimizer still holds the old ones: make a new optimizer and wrap it",
            )


def _checked(named: Iterable[tuple[str, torch.Tensor]]) -> Iterator[tuple[str, torch.Tensor]]:
    seen: set[str] = set()
    for item in named:
        if not is_pair(item):
            raise TypeError(
                "named_parameters must contain pairs of name and parameter: "
                "pass model.named_parameters(), not model.parameters()"
            )
        name = plain_name(item[0])
        if name in seen:
            raise ValueError(
                f"named_parameters names {name!r:.300} twice: give each model a prefix"
            )
        seen.add(name)
        yield name, item[1]


def _positions(groups: list[dict[str, Any]]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield (name, parameter) with positional names such as ``group0.3``.

    Parameters that are split across ranks are numbered separately, since each rank has its own.
    """
    for g, group in enumerate(groups):
        common, split = itertools.count(), itertools.count()
        for parameter, holders in zip(group["params"], find_holders(group["params"]), strict=True):
            position = f"split{next(split)}" if holders else next(common)
            yield f"group{g}.{position}", parameter


def _format_names(names: list[str]) -> str:
    return ", ".join(names[:5]) + (", ..." if len(names) > 5 else "")
