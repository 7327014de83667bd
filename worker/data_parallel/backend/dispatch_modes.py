"""Shows carried calls to dispatch modes, such as those of ``make_fx`` and fake tensors.

While a mode is active, a group passes its call to a stand-in, which is a plain group and so issues
torch's ``c10d`` operator. A kernel below all modes hands that operator back to the group. So a mode
sees one operator and none of gradsum's own, and a traced graph makes a carried call when it runs.

The stand-in has no backend for real tensors, so no operator can reach Gloo or NCCL unnoticed. The
kernels are registered only once they are needed, since the calls of all groups pass them.

A group that encrypts needs them too. Torch's C++ code calls some methods that Python cannot
override, as for ``all_gather_into_tensor_out``, and their operators would go to Gloo or NCCL.

Torch promises none of this, so a sum of one rank is tried at that moment. If it goes wrong, modes
do not see carried calls, and those that trace them are refused.
"""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, partial
from types import FrameType
from typing import Any, Final, cast

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup, ReduceOp

from gradsum.errors import UsageError
from gradsum.worker.compat.c10d import (
    FLAT_COLLECTIVES,
    AllgatherOptions,
    HashStore,
    unwrap_result,
)
from gradsum.worker.compat.dispatch import (
    OperatorLog,
    has_dispatch_mode,
    is_meta_call,
    is_tracing,
    redispatch_below,
)
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.missing import describe_missing_name
from gradsum.worker.compat.stack import call_from_frame, find_calling_frame
from gradsum.worker.compat.tensors import disable_modes, get_schema, tree_leaves
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.work import HandledWork

log = logging.getLogger(__name__)

_OPTIONS: Final[dict[str, Any]] = {
    "allreduce": dist.AllreduceOptions,
    "allreduce_coalesced": dist.AllreduceCoalescedOptions,
    "allgather": AllgatherOptions,
    "allgather_coalesced": AllgatherOptions,
    "allgather_into_tensor_coalesced": AllgatherOptions,
    FLAT_COLLECTIVES[0]: AllgatherOptions,
    "reduce_scatter": dist.ReduceScatterOptions,
    "reduce_scatter_tensor_coalesced": dist.ReduceScatterOptions,
    FLAT_COLLECTIVES[1]: dist.ReduceScatterOptions,
    "alltoall": dist.AllToAllOptions,
    "alltoall_base": dist.AllToAllOptions,
    "broadcast": dist.BroadcastOptions,
    "gather": dist.GatherOptions,
    "gather_into_tensor": dist.GatherOptions,
    "reduce": dist.ReduceOptions,
    "scatter": dist.ScatterOptions,
}
"""The options of each collective that may be carried. Its operator's name ends with "_"."""

_TRANSFERS: Final = {"send": "send", "recv": "recv_", "recv_anysource": "recv_any_source_"}
"""The operator of each method that has no options."""

_SCALARS: Final = ("output_split_sizes", "input_split_sizes", "dst", "src", "tag")
"""The arguments of operators that their methods take as they are, in this order."""

_KEY: Final = "BackendSelect"  # the dispatch key between the modes and the kernels of the devices


@dataclass
class _Issued:
    """A call of a group's method whose operator is passing through the modes."""

    group: Any
    start: partial[Any]
    frame: FrameType
    has_started: bool = False
    work: Any = None


class _ThreadState(threading.local):
    issued: _Issued | None = None
    is_in_kernel = False


_thread: Final = _ThreadState()
_groups: Final[weakref.WeakKeyDictionary[Any, weakref.ref[Any]]] = weakref.WeakKeyDictionary()
_registration_lock: Final = threading.Lock()


def must_dispatch(tensors: Sequence[torch.Tensor] = ()) -> bool:
    """Return whether a mode, or the class of a tensor, has yet to see the running call.

    Raise if a tracer would miss it.
    """
    if _thread.is_in_kernel:
        return False
    return (has_dispatch_mode() or any(map(has_own_dispatch, tensors))) and _can_dispatch()


def has_own_dispatch(tensor: torch.Tensor) -> bool:
    """Return whether the class of a tensor runs operators itself, as that of a DTensor does."""
    if type(tensor) is torch.Tensor:
        return False
    return type(unwrap_result(tensor)).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__


@raises_runtime_errors
def _can_dispatch() -> bool:
    with _registration_lock:
        is_supported = _load_kernels() is not None
    if not is_supported and is_tracing():
        name = "c10d operators that a kernel in Python can run"
        raise describe_missing_name("torch", name, "a collective under make_fx or FakeTensorMode")
    return is_supported


def intercept_operators(group: Any) -> None:
    """Hand the operators that name a group itself to its methods, instead of its backends."""
    _groups[group] = weakref.ref(group)
    with _registration_lock:
        _load_kernels()


def dispatch_call(group: Any, name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Make a call of a group's method through the active modes, and return its Work."""
    _groups[group.stand_in] = weakref.ref(group)
    issued = _Issued(group, partial(getattr(group, name), *args, **kwargs), find_calling_frame())
    kwargs.pop("after_division", None)  # torch's method does not know it
    outer = _thread.issued
    _thread.issued = issued
    try:
        work = getattr(group.stand_in, name)(*args, **kwargs)
    finally:
        _thread.issued = outer
    return issued.work if issued.has_started else work


@cache
def _load_kernels() -> torch.library.Library | None:
    """Register the kernels, and return what keeps them registered, or None if they do not work."""
    try:
        with disable_modes():
            library = _register_kernels()
            return library if _passes_trial() else None
    except Exception:  # a dispatcher that has changed may fail in any way
        log.debug("the trial of c10d's operators has failed", exc_info=True)
        return None


class _DoublingGroup:
    """A group that does not communicate. It sums as if a second rank had this rank's values."""

    def __init__(self) -> None:
        self.stand_in = ProcessGroup(HashStore(), 0, 1)

    def allreduce(self, tensors: list[torch.Tensor], options: Any) -> HandledWork:
        if options.reduceOp == ReduceOp.SUM:
            tensors[0].mul_(2)
        return HandledWork()


def _passes_trial() -> bool:
    """Return whether a mode sees a sum as one operator, which sums again when it is repeated."""
    group = _DoublingGroup()
    first = torch.ones(1, device="cpu")
    second = torch.full((1,), 3.0, device="cpu")
    with OperatorLog() as mode:
        dispatch_call(group, "allreduce", [first], dist.AllreduceOptions()).wait()
    ((operator, args),) = mode.calls
    _, boxed = operator([second], *args[1:])
    return dist.Work.unbox(boxed).wait() and first.item() == 2 and second.item() == 6


def _register_kernels() -> torch.library.Library:
    library = torch.library.Library("c10d", "IMPL")
    for name in (*_OPTIONS, *_TRANSFERS):
        overloads = getattr(torch.ops.c10d, _TRANSFERS.get(name, f"{name}_"), None)
        if overloads is None and not hasattr(ProcessGroup, name):  # this torch is older
            continue
        operator = cast(Any, overloads).default
        names = [argument.name for argument in get_schema(operator).arguments]
        kernel = partial(_run_operator, name, operator, names)
        library.impl(operator, kernel, _KEY, with_keyset=True)
    return library


@untraced
def _run_operator(name: str, operator: Any, names: list[str], keys: Any, *args: Any) -> Any:
    """Hand an operator on a known group's real tensors to that group, and pass on any other."""
    position = names.index("process_group")
    reference = _groups.get(ProcessGroup.unbox(args[position]))
    group = None if reference is None else reference()
    if group is None or is_meta_call(keys):
        return redispatch_below(_KEY, operator, keys, args)
    was_in_kernel = _thread.is_in_kernel
    _thread.is_in_kernel = True
    try:
        work = _start_call(group, name, args[:position], dict(zip(names, args, strict=False)))
    finally:
        _thread.is_in_kernel = was_in_kernel
    boxed = ProcessGroup.barrier(_WorkSource(work), dist.BarrierOptions()).boxed()
    return boxed if len(get_schema(operator).returns) == 1 else (args[0], boxed)


def _start_call(group: Any, name: str, tensors: tuple[Any, ...], given: dict[str, Any]) -> Any:
    """Start the call of an operator. Wait for it unless the script is going to."""
    issued = _thread.issued
    if issued is None or issued.group is not group or issued.has_started:
        work = getattr(group, name)(*tensors, *_list_options(name, given))
        # A traced graph contains no wait(). A send could wait for a receive that follows it.
        is_traced = ProcessGroup.unbox(given["process_group"]) is not group
        must_wait = is_traced or (name not in _TRANSFERS and not given.get("async_op", True))
    else:
        start = issued.start
        if _identify_tensors(tensors) != _identify_tensors((start.args, start.keywords)):
            start = partial(getattr(group, name), *tensors, *_list_options(name, given))
        issued.has_started = True
        # The caller decides the path, which must not change if only some ranks have a mode.
        work = issued.work = call_from_frame(issued.frame, start)
        must_wait = not given.get("async_op", True)  # the mode may read the outputs
    if work is None:
        return HandledWork()
    if must_wait:
        work.wait()
    return work


def _identify_tensors(arguments: Any) -> set[int]:
    return {id(leaf) for leaf in tree_leaves(arguments) if isinstance(leaf, torch.Tensor)}


def _list_options(name: str, given: dict[str, Any]) -> list[Any]:
    """Return the arguments that follow the tensors in a group's method, for its operator's."""
    scalars = [given[key] for key in _SCALARS if key in given]
    return scalars if name in _TRANSFERS else [*scalars, _create_options(name, given)]


@raises_runtime_errors
def _create_options(name: str, given: dict[str, Any]) -> Any:
    options = _OPTIONS[name]()
    if "root_rank" in given:
        options.rootRank = given["root_rank"]
    if "root_tensor" in given:
        options.rootTensor = given["root_tensor"]
    if "reduce_op" in given:
        kind = ReduceOp.RedOpType(given["reduce_op"].op())
        if kind.name == "PREMUL_SUM":
            raise UsageError(
                f"{name}() with PREMUL_SUM cannot be traced, since torch hides its factor",
                hint="multiply the input by the factor, and use ReduceOp.SUM",
            )
        options.reduceOp = kind
    if "timeout" in given:
        options.timeout = timedelta(milliseconds=given["timeout"])
    if hasattr(options, "asyncOp"):
        options.asyncOp = given.get("async_op", True)
    return options


class _WorkSource(ProcessGroup):
    """Gives a Work to torch, which keeps its Python part alive only if a group has returned it."""

    def __init__(self, work: Any) -> None:
        super().__init__(0, 1)
        self._work = work

    def barrier(self, *args: Any, **kwargs: Any) -> Any:
        return self._work
