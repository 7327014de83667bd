"""What torch does not pass to hooks and backends, read from the frames of the call stack."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable, Iterator
from itertools import islice
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple

from gradsum.worker.compat.missing import (
    describe_missing_name,
    warn_of_missing_name,
)


class Variable(NamedTuple):
    """A local variable, with the module and the qualified name of its function."""

    module: str
    function: str
    name: str


class Conversion(NamedTuple):
    """What FSDP2 does to the result of a collective before it stores the gradients.

    Attributes:
        records: Its records of the parameters in that buffer, or None if they are unknown.
        dtypes: For each of those, the dtype to which it casts after the division, if any.
        has_hook: Whether it first calls the hook of ``set_all_reduce_hook``.
        has_all_reduce: Whether an all-reduce follows its reduce-scatter, now or in a later pass.
        is_custom: Whether the script's own reduce-scatter has allocated the buffer.
        is_scatter: Whether the collective is the reduce-scatter, and not an all-reduce.
        is_wrapped: Whether other code stands between FSDP2 and the backend.
        has_group_hooks: Whether the process group calls hooks after the collective.
        missing: The name that this release of torch lacks, if the above are unknown.
    """

    divisor: float = 1
    records: tuple[Any, ...] | None = None
    dtypes: tuple[Any, ...] = ()
    has_hook: bool = False
    has_all_reduce: bool = False
    is_custom: bool = False
    is_scatter: bool = False
    is_wrapped: bool = False
    has_group_hooks: bool = False
    missing: str = ""


class Origin(NamedTuple):
    """The code that has called an all-reduce or a reduce-scatter.

    Attributes:
        module: The innermost running module of torch that may have made the call, if any.
        is_autograd: Whether C++ code of a backward pass, such as DDP's reducer, has made it.
        is_wrapped: Whether other code stands between that module and the backend. Such code may
            read the sum at once.
        shards: The FSDP2 parameter group whose gradients the call reduces, if any.
    """

    module: str = ""
    is_autograd: bool = False
    is_wrapped: bool = False
    shards: Any = None


NO_CONVERSION: Final = Conversion()

C10D: Final = "torch.distributed.distributed_c10d"
POWERSGD: Final = "torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook"
DEFAULT_HOOKS: Final = "torch.distributed.algorithms.ddp_comm_hooks.default_hooks"
JOIN: Final = "torch.distributed.algorithms.join"
FSDP1: Final = "torch.distributed.fsdp._runtime_utils"
CLIPPING: Final = "torch.nn.utils.clip_grad"
DCP: Final = "torch.distributed.checkpoint"
_FSDP: Final = "torch.distributed.fsdp._fully_shard._fsdp_param_group"
FSDP_COLLECTIVES: Final = "._fsdp_collectives"

GROUP_BACKEND: Final = Variable(C10D, "_new_process_group_helper", "backend")
GROUP_DEVICE: Final = GROUP_BACKEND._replace(name="device_id")
GROUP_TIMEOUT: Final = GROUP_BACKEND._replace(name="timeout")
P2P_BATCH: Final = Variable(C10D, "batch_isend_irecv", "p2p_op_list")
BLOCKING_SEND: Final = Variable(C10D, "send", "tensor")
FSDP_GROUP: Final = Variable(_FSDP, "FSDPParamGroup.post_backward", "self")
STEPPING_OPTIMIZER: Final = Variable(
    "torch.optim.optimizer", "Optimizer.profile_hook_step.<locals>.wrapper", "self"
)

_FEATURES: Final = {
    GROUP_BACKEND: 'the backend "gradsum"',
    GROUP_DEVICE: 'device_id= with the backend "gradsum"',
    GROUP_TIMEOUT: 'a long timeout= with the backend "gradsum"',
    P2P_BATCH: 'send or recv with the backend "gradsum"',
    BLOCKING_SEND: "the bound on the pinned memory of send()",
    FSDP_GROUP: "the drift check of FSDP2",
    STEPPING_OPTIMIZER: "an optimizer whose step() calls super().step() or has raised",
}
_DISPENSABLE: Final = (GROUP_DEVICE, GROUP_TIMEOUT, BLOCKING_SEND, FSDP_GROUP)

_DEPTH: Final = 13
"""Frames to search; decorators add a few between torch's function and the backend."""

_WRAPPERS: Final = (
    "gradsum.worker.data_parallel.backend.",
    "gradsum.worker.compat.",
    "torch._compile",
    "torch._dynamo.",
)
_C10D_AND_LOGGER: Final = (C10D, "torch.distributed.c10d_logger")
_TRAINER_PHASES: Final = {
    "_save_checkpoint": "save",
    "_finalize_training": "end",
    "_inner_training_loop": "end",
}
_AUTOGRAD: Final = ("torch.autograd", "torch.autograd.graph")
_DDP: Final = "torch.nn.parallel.distributed"
_CALLERS_OF_COLLECTIVES: Final = (C10D, _DDP, "torch.distributed.utils")
_AVERAGING_HOOKS: Final = (
    DEFAULT_HOOKS,
    "torch.distributed.algorithms.ddp_comm_hooks",  # of register_ddp_comm_hook()
    "torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook",
)
_CALLERS: Final = ("torch.distributed.", "torch.autograd", "torch.nn.")
_GATHER_LIBRARIES: Final = (
    *_WRAPPERS,
    "torch.distributed.",
    "torch.utils.",
    "deepspeed.",
    "contextlib",
)
# The rest of that module also serves state_dict() and summon_full_params().
_FSDP1_SCHEDULERS: Final = ("_pre_backward_hook", "_pre_forward_unshard", "_prefetch_handle")
_GATHER_SCHEDULERS: Final = (
    "torch.distributed.fsdp._fully_shard._fsdp_state",
    "deepspeed.runtime.zero.partitioned_param_coordinator",
)


class _ThreadState(threading.local):
    gap: tuple[FrameType | None, FrameType | None] = (None, None)
    """Two frames, the inner one first, between which searches see no others."""


_thread: Final = _ThreadState()


def _walk() -> Iterator[FrameType]:
    """Yield the frames outward, from the caller of the function that iterates."""
    frame: FrameType | None = sys._getframe(2)  # noqa: TID251
    inner, outer = _thread.gap
    while frame is not None:
        yield frame
        frame = outer if frame is inner else frame.f_back


def find_calling_frame() -> FrameType:
    """Return the frame that has called the caller of this function."""
    return sys._getframe(2)  # noqa: TID251


def call_from_frame(frame: FrameType, function: Callable[[], Any]) -> Any:
    """Call a function, whose searches then see a running ``frame`` as its caller."""
    former = _thread.gap
    _thread.gap = (sys._getframe(), frame)  # noqa: TID251
    try:
        return function()
    finally:
        _thread.gap = former


def find_trainer_phase() -> str:
    """Return "save" or "end" if that part of a stock Trainer reads the calling property."""
    reader = next(islice(_walk(), 1, None))
    is_stock = reader.f_globals.get("__name__") == "transformers.trainer"
    return _TRAINER_PHASES.get(reader.f_code.co_name, "") if is_stock else ""


@functools.cache
def _is_defined(variable: Variable) -> bool:
    """Search the module's code for a variable, since the function itself may be wrapped."""
    module = sys.modules.get(variable.module)
    read = getattr(getattr(module, "__loader__", None), "get_code", None)
    if read is None or (code := read(variable.module)) is None:
        return module is not None
    codes = [code]
    for code in codes:
        codes.extend(each for each in code.co_consts if isinstance(each, CodeType))
    return any(c.co_qualname == variable.function and _has_local(c, variable) for c in codes)


def _has_local(code: CodeType, variable: Variable) -> bool:
    return variable.name in code.co_varnames or variable.name in code.co_cellvars


def _report_missing(variable: Variable) -> None:
    name = f"the variable {variable.name} of {variable.module}.{variable.function}"
    if variable not in _DISPENSABLE:
        raise describe_missing_name("torch", name, _FEATURES.get(variable, ""))
    warn_of_missing_name("torch", name, _FEATURES[variable])


def read_variables(*variables: Variable, depth: int | None = None) -> Iterator[Any]:
    """Yield the values that ``variables`` have in the running calls, the innermost first.

    Raise UsageError if this release of torch lacks one of them.
    """
    unseen = set(variables)
    for frame in islice(_walk(), depth):
        for variable in variables:
            module, function, name = variable
            if frame.f_code.co_qualname == function and frame.f_globals.get("__name__") == module:
                if not _has_local(frame.f_code, variable):
                    _report_missing(variable)
                unseen.discard(variable)
                yield frame.f_locals.get(name)
    for variable in unseen:
        if not _is_defined(variable):
            _report_missing(variable)


def read_all_variables(package: str) -> Iterator[Any]:
    """Yield the values of the local variables of a package's running functions."""
    for frame in _walk():
        if frame.f_globals.get("__name__", "").startswith(package):
            yield from list(frame.f_locals.values())


def find_argument(variable: Variable) -> Any:
    """Return an argument of the function that has called the backend, or None for other callers."""
    return next(read_variables(variable, depth=_DEPTH + 1), None)


def list_first_arguments(function: str) -> Iterator[tuple[Any, ...]]:
    """Yield the first two arguments of each running function of this name, in any module."""
    for frame in _walk():
        if (code := frame.f_code).co_name == function:
            yield tuple(map(frame.f_locals.get, code.co_varnames[: min(code.co_argcount, 2)]))


def is_creating_optimizer_state() -> bool:
    """Return whether torch.distributed.checkpoint is stepping an optimizer to create its state."""
    return any(frame.f_globals.get("__name__") == f"{DCP}.state_dict" for frame in _walk())


def is_computing_norm() -> bool:
    """Return whether the innermost of torch's clipping functions computes a total norm."""
    names = (f.f_code.co_name for f in _walk() if f.f_globals.get("__name__") == CLIPPING)
    return next(names, "").endswith(("clip_grad_norm_", "get_total_norm"))


def calling_module(skipped: tuple[str, ...] = _WRAPPERS) -> str:
    """Return the name of the module that has called the backend, directly or through C++."""
    for frame in _walk():
        name: str = frame.f_globals.get("__name__", "")
        if not name.startswith(skipped):
            return name
    return ""


def find_origin(group: Any, *, is_scatter: bool = False) -> Origin:
    """Return the code that is calling an all-reduce or a reduce-scatter of a process group."""
    role = "reduce_scatter_group" if is_scatter else "all_reduce_group"
    is_direct, is_wrapped = True, False
    for frame in _walk():
        module: str = frame.f_globals.get("__name__", "")
        if module.startswith(_WRAPPERS):
            continue
        if is_direct and module in _AUTOGRAD:
            break
        is_direct = False
        if module in _C10D_AND_LOGGER:
            continue
        if not module.startswith(_CALLERS):
            is_wrapped = True
            continue
        if module.endswith(FSDP_COLLECTIVES) and frame.f_code.co_name == "__call__":
            continue  # the default of a set_custom_*() method, which a subclass may wrap
        shards = _find_fsdp_group(module)
        if shards is not None and is_wrapped:
            if frame.f_locals.get(role) is not group:
                shards = None  # FSDP2 has called a hook of the script, which has sums of its own
        return Origin(module, is_wrapped=is_wrapped, shards=shards)
    return Origin(is_autograd=is_direct)


def locate_caller() -> tuple[CodeType, int] | None:
    """Return the position that has called the backend. Two calls from C++ code share one."""
    for frame in _walk():
        if not frame.f_globals.get("__name__", "").startswith(_WRAPPERS):
            return frame.f_code, frame.f_lasti
    return None


def is_called_for_reducer() -> bool:
    """Return whether DDP's reducer is calling, at most through torch's hooks that only average.

    No other code can then add a callback to the future that the call returns.
    """
    for frame in _walk():
        module: str = frame.f_globals.get("__name__", "")
        if not module.startswith(_WRAPPERS) and module not in _AVERAGING_HOOKS:
            return module in (*_AUTOGRAD, _DDP)
    return True


def is_scheduled_gather() -> bool:
    """Return whether FSDP or ZeRO-3 is gathering weights for a layer, and not for the script.

    Other code between their scheduler and the backend may read the output on any stream.
    """
    for frame in _walk():
        module: str = frame.f_globals.get("__name__", "")
        if module in _GATHER_SCHEDULERS:
            return True
        if module == FSDP1 and frame.f_code.co_name in _FSDP1_SCHEDULERS:
            return True
        if not module.startswith(_GATHER_LIBRARIES):
            return False
    return False


def _find_fsdp_group(caller: str) -> Any:
    if caller.startswith(_FSDP.rpartition(".")[0]) and not _is_defined(FSDP_GROUP):
        _report_missing(FSDP_GROUP)
    if not caller.endswith(FSDP_COLLECTIVES):
        return None
    group, *_ = next(list_first_arguments(FSDP_GROUP.function.rpartition(".")[2]), (None,))
    return group if hasattr(group, "fsdp_params") else None


def is_torch_collective(function: Callable[..., Any]) -> bool:
    """Return whether a function of torch.distributed is torch's own, and not a wrapper of it."""
    return getattr(function, "__globals__", {}).get("__name__") in _C10D_AND_LOGGER


def find_frame(function: str) -> FrameType | None:
    """Return the frame of the function with this name that has called the backend, if any."""
    frames = islice(_walk(), 2 * _DEPTH + 2)
    return next((frame for frame in frames if frame.f_code.co_name == function), None)


def find_current_frame(thread: int) -> FrameType | None:
    """Return the innermost frame of a thread, if it runs."""
    return sys._current_frames().get(thread)


def find_running_collective(thread: int) -> str:
    """Return the function of torch in which a thread may wait for other ranks, or "".

    This looks only at the innermost frame.
    """
    frame = find_current_frame(thread)
    if frame is None or frame.f_globals.get("__name__") not in _CALLERS_OF_COLLECTIVES:
        return ""
    return frame.f_code.co_name


def is_called_by_split_group() -> bool:
    """Return whether torch's ``split_group`` has called the caller of this function."""
    frame = next(islice(_walk(), 1, None), None)
    if frame is None:
        return False
    return frame.f_code.co_name == "split_group" and frame.f_globals.get("__name__") == C10D
