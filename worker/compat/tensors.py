"""Private functions of tensors, their storage and their dispatch. Most are plain aliases."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor

from gradsum.worker.compat.missing import (
    make_getter,
    resolve_private,
)

get_version: Callable[[Tensor], int] = make_getter("_version", Tensor)  # counts writes in place
get_storage_id: Callable[[torch.UntypedStorage], int] = make_getter("_cdata", torch.UntypedStorage)
count_storage_users = resolve_private(lambda: torch._C._storage_Use_Count)  # noqa: TID251
count_tensor_users = resolve_private(lambda: Tensor._use_count)
get_storage_address = resolve_private(lambda: torch._C._data_address)  # type: ignore[attr-defined]  # noqa: TID251
lazy_clone = resolve_private(lambda: torch._lazy_clone)  # shares memory until either is written
is_copy_on_write = resolve_private(lambda: torch._C._is_cow_tensor)  # noqa: TID251
has_storage = resolve_private(lambda: torch._C._has_storage)  # noqa: TID251
is_view = resolve_private(lambda: Tensor._is_view)
toggle_negation = resolve_private(lambda: torch._neg_view)
can_assign_data = resolve_private(lambda: torch._has_compatible_shallow_copy_type)
swap_contents = resolve_private(lambda: torch._C._swap_tensor_impl)  # noqa: TID251
unflatten_like: Callable[..., Any] = resolve_private(lambda: torch._utils._unflatten_dense_tensors)  # noqa: TID251
get_custom_device_type = getattr(torch._C, "_get_privateuse1_backend_name", lambda: "cuda")  # noqa: TID251

# Unlike the public methods, these accept sparse tensors that are not coalesced.
get_sparse_indices = resolve_private(lambda: Tensor._indices)
get_sparse_values = resolve_private(lambda: Tensor._values)
count_sparse_rows = resolve_private(lambda: Tensor._nnz)
mark_coalesced = resolve_private(lambda: Tensor._coalesced_)

foreach_copy_ = resolve_private(lambda: torch._foreach_copy_)
foreach_div_ = resolve_private(lambda: torch._foreach_div_)
foreach_mul_ = resolve_private(lambda: torch._foreach_mul_)
foreach_norm = resolve_private(lambda: torch._foreach_norm)
foreach_zero_ = resolve_private(lambda: torch._foreach_zero_)

tree_flatten = resolve_private(lambda: torch.utils._pytree.tree_flatten)
tree_leaves = resolve_private(lambda: torch.utils._pytree.tree_leaves)
tree_map_only = resolve_private(lambda: torch.utils._pytree.tree_map_only)
tree_unflatten = resolve_private(lambda: torch.utils._pytree.tree_unflatten)

if TYPE_CHECKING:
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
    from torch.utils._pytree import TreeSpec as TreeSpec
else:
    TorchDispatchMode = resolve_private(lambda: torch.utils._python_dispatch.TorchDispatchMode)
    TreeSpec = resolve_private(lambda: torch.utils._pytree.TreeSpec)

# For subclasses of Tensor.
DisableTorchFunction = resolve_private(lambda: torch._C.DisableTorchFunctionSubclass)  # noqa: TID251
NO_TORCH_FUNCTION: Any = resolve_private(lambda: torch._C._disabled_torch_function_impl)  # noqa: TID251
make_wrapper_subclass: Callable[..., Any] = resolve_private(lambda: Tensor._make_wrapper_subclass)
get_function_mode: Callable[[], Any] = resolve_private(
    lambda: torch.overrides._get_current_function_mode
)
get_schema: Callable[[Any], Any] = make_getter("_schema")
get_view_base: Callable[[Tensor], Tensor | None] = make_getter("_base")
PARAMETER_FLAG: Final = "_is_param"  # makes a subclass count as a Parameter
VERSION_COUNTER: Final = "_version"
LINKED_TENSORS: Final = ("grad", "_grad", "_base")
FOREACH_PREFIX: Final = "_foreach_"
# These operators are pointwise too, but lack that tag.
CONVERSIONS: Final = ("aten::_to_copy", "aten::_pin_memory", "aten::clone")
COPIES: Final = ("aten::copy_", "aten::_foreach_copy_")

disable_modes = resolve_private(lambda: torch.utils._python_dispatch._disable_current_modes)


@contextmanager
def suspend_debugging(device: torch.device) -> Iterator[None]:
    """Hide a self-test from the script's dispatch modes, and let it synchronize with a GPU.

    A mode that looks for NaN or for synchronization would otherwise blame the script.
    """
    with ExitStack() as stack:
        stack.enter_context(disable_modes())
        if device.type == "cuda" and (mode := torch.cuda.get_sync_debug_mode()):
            torch.cuda.set_sync_debug_mode(0)
            stack.callback(torch.cuda.set_sync_debug_mode, mode)
        yield
