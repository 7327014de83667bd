"""Scripts that start at once: importing torch costs a process seconds, and most tests need many.

A server process imports what scripts import, once, and forks for each script. Where the environment
of a command has ``variables(words)``, every Python process below it that would run such a script
hands its work over (``sitecustomize.py``) and stands for it, with the same output, signals and exit
code. Tests of how a process starts, and of what importing does, leave the variables out.

Within the fixtures ``forked_job`` and ``forked_jobs``, the same holds for ``gradsum run`` and for
all ranks of any command, also with ``--override-backend`` and on emulated machines.
"""

from __future__ import annotations

import atexit
import functools
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path

FOLDER = Path(__file__).parent
START = 120.0  # seconds to import torch on a busy machine
WHOLE_JOBS = "WARM_JOBS"  # the variable that those fixtures set
AT_IMPORT = {
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",  # its effect depends on the variables of each rank
}


@functools.cache
def _socket() -> str:
    folder = tempfile.TemporaryDirectory(prefix="warm-")
    path = f"{folder.name}/socket"
    clean = {k: v for k, v in os.environ.items() if not k.startswith("PYTHON")}
    clean["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")  # the gradsum that scripts would find
    server = subprocess.Popen(
        [sys.executable, str(FOLDER / "server.py"), path],
        stdout=subprocess.PIPE,
        env=clean | AT_IMPORT,
        start_new_session=True,
    )

    def end() -> None:
        server.kill()
        server.wait(START)
        folder.cleanup()

    atexit.register(end)
    assert server.stdout is not None and server.stdout.readline() == b"listening\n"
    return path


def variables(words: Iterable[str]) -> dict[str, str]:
    """For the environment of a command of these words; nothing if none of them imports torch."""
    if not any(map(_heavy, words)):
        return {}
    found = [str(FOLDER), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"WARM_SOCKET": _socket(), "PYTHONPATH": os.pathsep.join(found)}


def extend_environment(env: Mapping[str, str]) -> Mapping[str, str]:
    """Return a command's environment, with the variables that ``forked_jobs`` asks for."""
    if WHOLE_JOBS not in env:
        return env
    paths = dict.fromkeys([str(FOLDER), *filter(None, env.get("PYTHONPATH", "").split(os.pathsep))])
    return {
        **env,
        "PYTHONPATH": os.pathsep.join(paths),
        "WARM_SOCKET": _socket(),
        "WARM_NAMESPACES": "net uts mnt",
    }


def _heavy(word: str) -> bool:
    path = Path(word)
    return word.endswith(".py") and path.is_file() and "import torch" in path.read_text("utf-8")
