"""What torch's schemas and tags say about an ATen operator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import torch
from torch import Tensor

from gradsum.worker.compat.tensors import FOREACH_PREFIX, get_schema, tree_leaves

_TENSOR_OPTIONS: Final = frozenset(("dtype", "layout", "device", "pin_memory"))


def list_tensors(*values: Any) -> list[Tensor]:
    """Return the tensors among an operator's arguments or results."""
    return [each for each in tree_leaves(values) if isinstance(each, Tensor)]


def iter_written(operator: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[Tensor]:
    """Yield the arguments that an operator modifies in place."""
    if (schema := get_schema(operator)).is_mutable:
        for index, argument in enumerate(schema.arguments):
            if argument.alias_info and argument.alias_info.is_write:
                value = args[index] if index < len(args) else kwargs.get(argument.name)
                yield from list_tensors(value)


def is_pointwise(operator: Any) -> bool:
    """Return whether an operator computes each element from those in the same place."""
    tags = operator.tags
    return torch.Tag.pointwise in tags and torch.Tag.data_dependent_output not in tags


def is_pointwise_on_lists(operator: Any) -> bool:
    """Return whether this is a pointwise operator of torch's foreach family.

    That family has no tags, but only its pointwise members can work in place.
    """
    name = operator.overloadpacket.__name__
    return bool(name.startswith(FOREACH_PREFIX) and hasattr(torch.ops.aten, f"{name.rstrip('_')}_"))


def is_predicate(operator: Any) -> bool:
    """Return whether an operator answers a question that does not depend on any element."""
    results = [str(each.type) for each in get_schema(operator).returns]
    return results == ["bool"] and torch.Tag.data_dependent_output not in operator.tags


def is_factory(operator: Any) -> bool:
    """Return whether an operator takes the options of a new tensor, as ``zeros_like`` does."""
    return _TENSOR_OPTIONS <= {argument.name for argument in get_schema(operator).arguments}
