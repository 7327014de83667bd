"""Decides whether a fork of this server could differ from a new process."""

import os
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.support.forks import child, preloads

READ_NATIVELY = (  # the prefixes of variables that C code reads while a process starts
    *("PYTHON", "LD_", "MALLOC_", "GLIBC_", "LANG", "LC_", "TZ"),
    *("ATEN_", "MKL_", "NPY_", "OPENSSL_", "TORCH_CPP_", "TORCH_DISTRIBUTED_DEBUG"),
)
APPLIED_BY_FORKS = {
    *("PYTHONPATH", "PYTHONUNBUFFERED", "TMPDIR", "TEMP", "TMP", "OMP_NUM_THREADS"),
    *("SIM_DEVICE", "SIM_DEVICES", "SIM_LATENCY_US"),
}
READ_AT_EACH_USE = {"PATH", "COLUMNS", "LINES", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"}


class _ListedName(str):
    """A name from an iteration over the environment. Making a copy does not count as reading."""


@contextmanager
def record_read_variables():
    """Yield a set that receives the names of the variables that the block looks up."""
    names = set()
    usual = type(os.environ)

    class Recording(usual):
        def __iter__(self):
            return map(_ListedName, super().__iter__())

        def __getitem__(self, name):
            if not isinstance(name, _ListedName):
                names.add(name)
            return super().__getitem__(name)

    os.environ.__class__ = Recording
    try:
        yield names
    finally:
        os.environ.__class__ = usual


def find_obstacle(request, own_env, read_variables):
    """Return why a command needs a new process, or None."""
    if not child.can_change_proc():
        return "this kernel cannot show a fork's command in /proc"
    first, *rest = request["command"]
    is_program = first in ("-m", "-c") and rest
    if not is_program and not Path(request["folder"], first).is_file():
        return f"{first} is an option of the interpreter, or no file"
    if request["prefix"] != sys.prefix:
        return "it is of another installation of Python"
    if not os.path.samefile(f"/proc/{request['pid']}/exe", "/proc/self/exe"):
        return "it runs in an emulator"
    if child.read_status(request["pid"], "TracerPid") != "0":
        return "it is being traced"
    if request["has_other_files"] or any(map(os.isatty, request["files"])):
        return "it inherits a terminal or further files"
    if child.list_other_namespaces(request["pid"], ["pid"]):
        return "it is in another PID namespace"
    changed = {name for name, _ in request["env"].items() ^ own_env.items()}
    for name in sorted(changed - APPLIED_BY_FORKS - READ_AT_EACH_USE):
        if name in read_variables or name.startswith(READ_NATIVELY):
            return f"{name} is read during the imports"
    return _find_other_module(request)


def _find_other_module(request):
    """Describe a file on the command's path that would replace or precede the server's imports."""
    paths = child.list_python_path(request)
    for path in paths:
        is_known = os.path.realpath(path) in preloads.SITES
        if not is_known and Path(path, "sitecustomize.py").exists():
            return "it has its own sitecustomize"
    for path in (*child.list_script_path(request), *paths):
        folder = Path(request["folder"], path)
        for entry in os.listdir(folder) if folder.is_dir() else ():
            name = entry.removesuffix(".py")
            if name not in sys.modules or name in ("sitecustomize", "__main__"):
                continue
            file = folder / entry if entry.endswith(".py") else folder / entry / "__init__.py"
            imported = getattr(sys.modules[name], "__file__", None)
            if imported and file.exists() and not file.samefile(imported):
                return f"it has its own module {name}"
    return None
