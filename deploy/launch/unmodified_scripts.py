"""Scripts that do not use gradsum: ``--override-backend``, and the note that no worker has joined.

The workers' side is ``_gradsum_autoload``. Torch loads it as an entry point since 2.5, unless that
is disabled. A ``sitecustomize`` module covers the other cases, but not a wrapper script that
replaces PYTHONPATH, so both are used. ``--preload`` starts from the same module.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

from _gradsum_autoload import JOINED, NODE_VARIABLE, OVERRIDE_VARIABLE, STARTED, WORKER_VARIABLE
from gradsum.deploy.launch.preload import VARIABLE as PRELOAD_VARIABLE

_SITECUSTOMIZE: Final = f'''\
"""Written by gradsum launch. Runs in every Python process below a worker."""

import os
import sys

try:
    import _gradsum_autoload
except ImportError:  # an environment without gradsum
    pass
else:
    _gradsum_autoload.start()

# Run the sitecustomize module that this one hides.
sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
this = sys.modules.pop("sitecustomize")
try:
    import sitecustomize
except ModuleNotFoundError as error:
    if error.name != "sitecustomize":
        raise
finally:
    sys.modules.setdefault("sitecustomize", this)
    if "{PRELOAD_VARIABLE}" in os.environ:
        from gradsum.deploy.launch import preload

        preload.start()
'''


def prepare_workers(
    env: Mapping[str, str], folder: Path, override: bool, *, preload: bool = False
) -> dict[str, str]:
    """Return the variables to add to the workers' ``env``. Files for them go into ``folder``."""
    variables = {OVERRIDE_VARIABLE: "1"} if override else {}
    if WORKER_VARIABLE in env:  # a worker of another job has started this launcher
        variables[WORKER_VARIABLE] = ""
    if override or preload or not _has_autoload(env):
        variables |= prepare_site(env, folder)
    return variables


def prepare_site(env: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Write the ``sitecustomize`` module once, and return the variable that makes Python run it."""
    (site := folder / "site").mkdir(exist_ok=True)
    if not (module := site / "sitecustomize.py").exists():
        module.write_text(_SITECUSTOMIZE, "utf-8")
    return {"PYTHONPATH": os.pathsep.join(filter(None, (str(site), env.get("PYTHONPATH"))))}


def _has_autoload(env: Mapping[str, str]) -> bool:
    """Return whether torch will load its entry points, if workers have this process's torch."""
    try:
        is_old = version("torch").startswith("2.4.")
    except PackageNotFoundError:
        is_old = False
    return not is_old and env.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") == "1"


def describe_unused_service(
    envs: Iterable[Mapping[str, str]], override: bool, means: str = "--override-backend"
) -> str | None:
    """Return a note if the workers with these environments should have joined, but none has."""
    folders = {Path(env[NODE_VARIABLE]) for env in envs if NODE_VARIABLE in env}
    if any((folder / JOINED).exists() for folder in folders):
        return None
    if override:
        return (
            f"no worker joined the job, so gradsum was not used; {means} needs a script "
            "that calls init_process_group() for all workers, in an environment with gradsum"
        )
    if any((folder / STARTED).exists() for folder in folders):
        return (
            "no worker joined the job, so torch.distributed ran without gradsum; add "
            '--override-backend, or call init_process_group("gradsum")'
        )
    return None
