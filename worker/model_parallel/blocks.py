"""Finds the blocks of a model: the layers that run one after another and hold most weights.

A *path* names a container of blocks, or several numbered ones separated by commas, such as
``layer1`` to ``layer4`` in torchvision's ResNet.
"""

from __future__ import annotations

import logging
import string
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from torch import Tensor
from torch.nn import Module, ModuleList, Sequential

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import COMPILED_CHILD, get_child_dict

type Container = ModuleList | Sequential

_SIDE_BY_SIDE: Final = "experts", "heads"  # lists whose items do not run one after another
_log = logging.getLogger("gradsum.worker")
_reported: weakref.WeakKeyDictionary[Module, str] = weakref.WeakKeyDictionary()


class Candidates(NamedTuple):
    """The paths at which a model's blocks may be.

    Attributes:
        outer: the model itself if it is an ``nn.Sequential``, or else its largest container.
        inner: the layers of the backbone if ``outer`` only wraps one, or else ``outer``.
        rivals: other stacks of layers, such as a second tower or the encoder of T5.
    """

    outer: str
    inner: str
    rivals: list[str]

    def list_others(self, path: str) -> list[str]:
        """Return the paths that a user may have meant instead of ``path``."""
        return [other for other in (self.inner, *self.rivals) if other != path]


def find_blocks(model: Module, path: str | None = None) -> tuple[str, Container]:
    """Return the path and the container of a model's blocks.

    Several containers are joined into a list that is not part of the model.

    Args:
        path: by default, the outer one of ``find_candidates``.
    """
    containers = _list_containers(model)
    path = find_candidates(model).outer if path is None else path
    names = [name.strip() for name in str(path).split(",")]
    for name in names:
        if name not in containers:
            raise UsageError(
                f"{type(model).__name__} has no nn.ModuleList or nn.Sequential named {name!r}",
                hint=f"try blocks={find_candidates(model).inner!r}",
            )
    if len(names) == 1:
        return names[0], containers[names[0]]
    return ",".join(names), ModuleList(block for name in names for block in containers[name])


def find_candidates(model: Module) -> Candidates:
    """Search a model for its blocks. The result depends only on its modules and their sizes."""
    containers, groups = _list_containers(model), defaultdict(list)
    for name in containers:
        groups[name.rstrip(string.digits) if name else None].append(name)
    search = _Search(containers, list(groups.values()))
    outer = inner = "" if "" in containers else search.find_largest(search.paths)
    while (deeper := search.find_backbone(inner)) is not None:
        inner = deeper
    return Candidates(outer, inner, search.find_rivals(inner))


def report_choice(model: Module, path: str, candidates: Candidates) -> None:
    """Log once which blocks were chosen: as a warning, if there are other candidates."""
    if _reported.get(model) == path:
        return
    _reported[model] = path
    count, others = len(find_blocks(model, path)[1]), candidates.list_others(path)
    message = f"the blocks of {type(model).__name__} are the {count} modules in blocks={path!r}"
    if others:
        _log.warning("%s, which is a guess; pass that, or %s", message, format_paths(others))
    else:
        _log.info("%s", message)


def try_blocks[Result](model: Module, path: str | None, use: Callable[[str], Result]) -> Result:
    """Return ``use(path)``, by default for the outermost candidate that ``use`` accepts."""
    if path is not None:
        return use(path)
    candidates = find_candidates(model)
    path = candidates.outer
    try:
        try:
            result = use(path)
        except Exception:
            if path == candidates.inner:
                raise
            result = use(path := candidates.inner)
    except UsageError as error:
        if others := candidates.list_others(path):
            tried = f"blocks={path!r} was tried, and there is also {format_paths(others)}"
            error.hint = f"{error.hint}; {tried}" if error.hint else tried
        raise
    report_choice(model, path, candidates)
    return result


def format_paths(paths: Iterable[str]) -> str:
    """Return the arguments that select each of ``paths``, for a message."""
    return " or ".join(f"blocks={path!r}" for path in paths)


def list_named_tensors(model: Module) -> list[tuple[str, Tensor]]:
    """Return the parameters and then the buffers. A tied tensor appears under all its names."""
    parameters = model.named_parameters(remove_duplicate=False)
    return [*parameters, *model.named_buffers(remove_duplicate=False)]


def is_within(name: str, parent: str) -> bool:
    """Return whether ``name`` is the module ``parent`` or a part of it."""
    return not parent or f"{name}.".startswith(f"{parent}.")


class _Search:
    """Compares the containers of one model."""

    def __init__(self, containers: dict[str, Container], groups: list[list[str]]) -> None:
        self._containers = containers
        self.paths = [",".join(names) for names in groups]
        # Numbered children of a container are its blocks, not parts of one list.
        named = [path for path in self.paths if not path.rpartition(".")[2].isdigit()]
        self._lists = list(dict.fromkeys([*named, *containers]))
        self._stacks = [path for path in self._lists if self._is_stack(path)]

    def find_largest(self, paths: Iterable[str]) -> str:
        """Return the path with the most parameters. The outermost wins a tie."""
        return max(paths, key=self._measure)

    def find_backbone(self, path: str) -> str | None:
        """Return the path of the layers inside ``path``, if that only wraps a backbone."""
        stacks = self._find_inner_stacks(path)
        if stacks:
            return stacks[0] if len(stacks) == 1 else None
        # Sequential(Sequential(Linear, ReLU, Linear, ...), head)
        children = self._list_children(path)
        if not children or _repeats(children.values()):
            return None
        name, first = next(iter(children.items()))
        inside = [inner for inner in self._containers if is_within(inner, name)]
        if not inside or 2 * _count_parameters(first) <= self._measure(path):
            return None
        layers = self.find_largest(inside)
        is_whole = self._measure(layers) >= 0.9 * _count_parameters(first)
        return layers if is_whole and self._has_depth(layers, 3) else None

    def find_rivals(self, path: str) -> list[str]:
        """Return the stacks of layers that ``path`` leaves out, or treats as single blocks."""
        names, size = path.split(","), self._measure(path)
        children = self._list_children(path)
        rivals = [stack for stack in self._find_inner_stacks(path) if stack not in children]
        for other in (*self._stacks, *self._lists):
            taken = [*names, *(name for rival in rivals for name in rival.split(","))]
            pairs = ((a, b) for a in other.split(",") for b in taken)
            if any(is_within(a, b) or is_within(b, a) for a, b in pairs):
                continue
            share = 0.02 if other in self._stacks else 0.5
            if self._has_depth(other, 2) and self._measure(other) >= share * size:
                rivals.append(other)
        return rivals

    def _find_inner_stacks(self, path: str) -> list[str]:
        """Return the largest stack in each child, unless the children are blocks themselves."""
        children, stacks = self._list_children(path), []
        for name in () if _repeats(children.values()) else children:
            inside = [s for s in self._stacks if all(is_within(n, name) for n in s.split(","))]
            if inside:
                stacks.append(self.find_largest(inside))
        return stacks

    def _list_children(self, path: str) -> dict[str, Module]:
        """Return the children that have parameters, by their names in the model."""
        return {
            f"{name}.{key}".lstrip("."): child
            for name in path.split(",")
            for key, child in self._containers[name].named_children()
            if _count_parameters(child)
        }

    def _is_stack(self, path: str) -> bool:
        """Return whether ``path`` has several blocks of one kind."""
        return self._has_depth(path, 2) and _repeats(self._list_children(path).values())

    def _has_depth(self, path: str, depth: int) -> bool:
        return not path.endswith(_SIDE_BY_SIDE) and len(self._list_children(path)) >= depth

    def _measure(self, path: str) -> int:
        return sum(_count_parameters(self._containers[name]) for name in path.split(","))


def _list_containers(model: Module) -> dict[str, Container]:
    containers = {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, ModuleList | Sequential) and len(module)
    }
    if not containers:
        raise UsageError(
            f"{type(model).__name__} has no blocks",
            hint="put its layers into an nn.ModuleList or nn.Sequential",
        )
    return containers


def _repeats(modules: Iterable[Module]) -> bool:
    """Return whether two modules are of one kind, apart from single layers and their adapters."""
    parents = (
        m for m in modules if (children := get_child_dict(m)) and "base_layer" not in children
    )
    kinds = Counter(map(_describe, parents))
    return max(kinds.values(), default=0) > 1


def _describe(module: Module) -> Any:
    for key in (COMPILED_CHILD, "base_layer"):  # torch.compile and peft
        if (inner := get_child_dict(module).get(key)) is not None:
            return _describe(inner)
    if type(module) in (ModuleList, Sequential):
        return tuple(map(_describe, module.children()))
    return type(module)


def _count_parameters(module: Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())
