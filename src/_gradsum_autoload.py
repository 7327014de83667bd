"""Registers the torch.distributed backend "gradsum" when torch loads its entry points.

This runs in every ``import torch``, and an error here would fail that import. So it is outside of
the package ``gradsum``, which a file or directory of that name can shadow, and imports the package
only when a process group is created.

It also applies the patches with which gradsum takes over process groups, for ``--override-backend``
or to encrypt them. And it leaves the markers from which ``gradsum launch`` and ``gradsum run``
learn whether their workers have used the service, wait for it, or use Accelerate.
"""

from __future__ import annotations

import atexit
import functools
import gc
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any, Final

OVERRIDE_VARIABLE: Final = "GRADSUM_OVERRIDE_BACKEND"
NODE_VARIABLE: Final = "GRADSUM_NODE"
WORKER_VARIABLE: Final = "_GRADSUM_WORKER_PID"
"""Set by a process that has joined, so that its children do not join in its place."""

ENCRYPT_VARIABLE: Final = "_GRADSUM_ENCRYPTS_GROUPS"
"""Tells workers and their children that process groups must not connect machines in plain text."""

STORE_PORT_VARIABLE: Final = "_GRADSUM_STORE_PORT"
"""The MASTER_PORT that ``gradsum run`` has given its workers, which a script may overwrite."""

ACCELERATE_VARIABLE: Final = "_GRADSUM_UNAPPLIED_ACCELERATE_FILE"
"""Accelerate's default file, if it exists and ``gradsum run`` has not applied it."""

JOINED: Final = "joined"
USES_ACCELERATE: Final = "uses-accelerate"
STARTED: Final = "started-torch-distributed"
WAITING: Final = "waiting-"  # and a PID: that process waits for the other ranks to come
_TOLD: Final = "told-of-unused-service"
_UNUSED_STEPS: Final = 3  # optimizer steps after which a worker should have joined
_IMPORT_COLLECTIONS: Final = 300  # of the middle generation; torch's imports cause about 70
_ACCELERATE_INTERVAL: Final = 1.0  # seconds between two looks at its state
_C10D: Final = "torch.distributed.distributed_c10d"
_CREATE_GROUP: Final = "_new_process_group_helper"
_OVERRIDDEN: Final = {_CREATE_GROUP: "create_group", "rendezvous": "rendezvous"}
"""The functions that ``--override-backend`` patches, and their methods of ``BackendOverride``."""

_joined_pid = 0  # also known if the marker has been removed
_is_job_encrypted = False  # whether this process is in a job with keys and several machines
_patched: set[str] = set()


class _Plugins(dict[str, Any]):
    """A replacement for torch's table of third-party backends that hides gradsum from ``keys``.

    If the table has any keys, torch sets no default backend for a string such as "cpu:gloo".
    Installing gradsum must not change programs that rely on that default.
    """

    def keys(self) -> Any:
        return {name: None for name in self if name != "GRADSUM"}.keys()


def _create_group(options: Any, pg_options: Any) -> Any:
    return import_module("gradsum.torch")._create_group(options, pg_options)


def is_helper() -> bool:
    """Return whether a worker that has joined the job has started this process."""
    pid = os.getpid()
    return os.environ.get(WORKER_VARIABLE, "") not in ("", str(pid)) or _joined_pid not in (0, pid)


def encrypts_groups() -> bool:
    """Return whether a process group that spans machines must be taken over, or else refused."""
    return _is_job_encrypted or os.environ.get(ENCRYPT_VARIABLE) == "1"


def _is_overriding() -> bool:
    """Return whether this process has the setting ``override_backend``, and is not a helper."""
    is_set = os.environ.get(OVERRIDE_VARIABLE, "").strip().lower() in ("1", "true", "yes", "on")
    return is_set and os.environ.get(WORKER_VARIABLE, "") in ("", str(os.getpid()))


def _patch(name: str, method: str) -> None:
    """Route a function of torch.distributed through a method of ``BackendOverride``."""
    if name in _patched:
        return
    module = import_module(_C10D)
    original = getattr(module, name)
    _patched.add(name)

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not _is_overriding():  # a forked child inherits the patch
            if name == _CREATE_GROUP and encrypts_groups():
                encrypt = import_module("gradsum.torch")._override.encrypt_group
                return encrypt(original, *args, **kwargs)
            return original(*args, **kwargs)
        around = getattr(import_module("gradsum.torch")._override, method)
        if module.is_initialized():
            return around(original, *args, **kwargs)
        with record_wait():
            result = around(original, *args, **kwargs)
        return _connect(result) if isinstance(result, Iterator) else result

    setattr(module, name, wrapper)


def _connect(stores: Iterator[Any]) -> Iterator[Any]:
    """Yield the results of a rendezvous, which waits for its store only when it is iterated."""
    while True:
        with record_wait():
            found = next(stores, None)
        if found is None:
            return
        yield found


def _patch_master_address() -> None:
    """Let ``init_process_group("gradsum")`` find a missing MASTER_ADDR through the service."""
    module: Any = import_module(_C10D)
    original = module.rendezvous

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        caller = import_module("inspect").currentframe().f_back
        if "gradsum" in str(caller.f_locals.get("backend")).lower():
            import_module("gradsum.torch")._override.locate_master(*args, **kwargs)
        return original(*args, **kwargs)

    module.rendezvous = wrapper


def _require_names(feature: str, *names: str) -> None:
    """Raise UsageError if torch lacks a function that a feature patches."""
    module = sys.modules.get(_C10D)
    for name in names:
        if module is not None and not hasattr(module, name):
            version = sys.modules["torch"].__version__
            raise import_module("gradsum.errors").UsageError(
                f"{feature} needs {_C10D}.{name}, which torch {version} does not have",
                hint="upgrade gradsum, or install a release of torch that it supports",
            )


def _leave_marker(name: str) -> None:
    if folder := os.environ.get(NODE_VARIABLE):
        with suppress(OSError), open(os.path.join(folder, name), "wb"):
            pass


@contextmanager
def record_wait() -> Iterator[None]:
    """Tell the launcher that this process cannot go on until the ranks of all machines come."""
    folder, name = os.environ.get(NODE_VARIABLE), f"{WAITING}{os.getpid()}"
    if not folder or _has_marker(name):
        yield
        return
    with suppress(OSError):  # the temporary directory may have been emptied
        os.makedirs(folder, 0o700, exist_ok=True)
        os.close(os.open(os.path.join(folder, name), os.O_CREAT | os.O_EXCL, 0o600))
    try:
        yield
    finally:
        with suppress(OSError):
            os.unlink(os.path.join(folder, name))


def record_join(*, is_encrypted: bool = False) -> None:
    """Tell the launcher and later child processes that this process has joined the job.

    Args:
        is_encrypted: Whether the job encrypts, and may have several machines.
    """
    global _joined_pid, _is_job_encrypted
    is_launched = _is_overriding() or (os.environ.get(ENCRYPT_VARIABLE) == "1" and not is_helper())
    if ACCELERATE_VARIABLE in os.environ and not _joined_pid:
        _watch_for_accelerate()
    _joined_pid, _is_job_encrypted = os.getpid(), is_encrypted
    _leave_marker(JOINED)
    if is_launched:
        os.environ[WORKER_VARIABLE] = str(os.getpid())
        os.environ[ENCRYPT_VARIABLE] = "1" if is_encrypted else ""
    if is_encrypted and _C10D in sys.modules:
        _require_names("encryption", _CREATE_GROUP)
        _patch(_CREATE_GROUP, _OVERRIDDEN[_CREATE_GROUP])


def record_leave() -> None:
    """Leave later process groups alone, unless a launcher has started this process for the job."""
    global _is_job_encrypted
    _is_job_encrypted = False


def _record_start() -> None:
    """Tell the launcher if this process has had a default group, even one that was destroyed."""
    if getattr(sys.modules.get(_C10D), "_backend", None) is not None and not _has_marker(_TOLD):
        _leave_marker(STARTED)


def _record_accelerate() -> bool:
    """Tell the launcher if this process has set Accelerate up, and return whether it has.

    An import says nothing, since transformers imports Accelerate wherever it is installed.
    """
    state = getattr(sys.modules.get("accelerate.state"), "PartialState", None)
    is_used = bool(getattr(state, "_shared_state", None))
    if is_used:
        _leave_marker(USES_ACCELERATE)
    return is_used


def _watch_for_accelerate() -> None:
    """Report Accelerate early, also if the script creates its process group before it."""

    def watch() -> None:
        while not _record_accelerate():
            time.sleep(_ACCELERATE_INTERVAL)

    if not _record_accelerate():
        thread = import_module("threading").Thread
        thread(target=watch, name="gradsum-accelerate", daemon=True).start()


def _has_marker(name: str) -> bool:
    return os.path.exists(os.path.join(os.environ.get(NODE_VARIABLE, ""), name))


def _watch_for_training(dist: Any) -> None:
    """Warn once on each machine if several ranks train although no worker has joined the job."""
    compiler, steps = import_module("torch.compiler"), 0

    def after_step(*_: object) -> None:
        nonlocal steps
        if compiler.is_dynamo_compiling() or steps >= _UNUSED_STEPS or not dist.is_initialized():
            return
        steps += 1
        if steps < _UNUSED_STEPS or dist.get_world_size() == 1:
            return
        if _joined_pid or _has_marker(JOINED):
            return
        with suppress(OSError, KeyError), open(f"{os.environ[NODE_VARIABLE]}/{_TOLD}", "xb"):
            import_module("logging").getLogger("gradsum").warning(
                "gradsum: no worker joined the job, so the gradients bypass the service; add "
                '--override-backend, or call init_process_group("gradsum")'
            )

    import_module("torch.optim.optimizer").register_optimizer_step_post_hook(after_step)


class _TorchFinder:
    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _TorchLoader(name, spec.loader.path)
        return spec


class _TorchLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        register()


def _postpone_full_collection() -> None:
    """Skip the first full garbage collections, which take a sixth of torch's import time."""
    usual = gc.get_threshold()

    def restore(phase: str, info: dict[str, int]) -> None:
        if info["generation"] == 2 and gc.get_threshold()[2] == _IMPORT_COLLECTIONS:
            gc.set_threshold(*gc.get_threshold()[:2], usual[2])

    gc.set_threshold(*usual[:2], _IMPORT_COLLECTIONS)
    gc.callbacks.append(restore)


def start() -> None:
    """Stand in for torch's entry points. The launcher's ``sitecustomize`` calls this."""
    if os.environ.get("GRADSUM_RESTART_COUNT", "0") != "0":
        _postpone_full_collection()
    atexit.register(_record_start)
    if _is_overriding() or encrypts_groups():
        sys.meta_path.insert(0, _TorchFinder())


def register() -> None:
    """Register the gradsum backend with torch.distributed, if that is available.

    It raises only if this release of torch cannot obey ``--override-backend``, or cannot encrypt.
    """
    if _is_overriding():
        _require_names("--override-backend", *_OVERRIDDEN)
    elif encrypts_groups():
        _require_names("encryption", _CREATE_GROUP)
    try:
        dist = import_module("torch.distributed")
        if not dist.is_available() or hasattr(dist.Backend, "GRADSUM"):
            return
        backend = dist.Backend
        if type(getattr(backend, "_plugins", None)) is dict:
            backend._plugins = _Plugins(backend._plugins)
        backend.register_backend(
            "gradsum", _create_group, extended_api=True, devices=["cpu", "cuda"]
        )
        if NODE_VARIABLE in os.environ:
            atexit.register(_record_start)
        if ACCELERATE_VARIABLE in os.environ:
            atexit.register(_record_accelerate)
        if _is_overriding():
            for name, method in _OVERRIDDEN.items():
                _patch(name, method)
            return
        if encrypts_groups():
            _patch(_CREATE_GROUP, _OVERRIDDEN[_CREATE_GROUP])
        if os.environ.get("GRADSUM_LAUNCHER") and not os.environ.get("MASTER_ADDR"):
            _patch_master_address()
        if NODE_VARIABLE in os.environ and not os.environ.get(WORKER_VARIABLE):
            _watch_for_training(dist)
    except Exception as error:
        # Not warnings.warn(), which raises under -W error.
        import_module("logging").getLogger("gradsum").warning(
            "could not register the backend gradsum with torch.distributed: %r", error
        )
