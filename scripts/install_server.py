"""Install or upgrade gradsum without torch, for a coordinator, server or table server.

It installs this clone into a virtual environment, which it creates if necessary. The script needs
only the standard library. pip's own variables, such as PIP_INDEX_URL, apply.
"""

import argparse
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
OLDEST_PYTHON = (3, 14)
TIMEOUT = 1800  # seconds for each step
DAEMONS = (
    "gradsum.scheduler.coordinator.daemon, gradsum.server.daemon, gradsum.server.tables.daemon"
)
WARN_IF_SLOW = "from gradsum.proto.transport import slow_paths; slow_paths.warn_of_slow_sums()"


def read_project(field: str) -> Any:
    """Return a field of this clone's metadata."""
    import tomllib  # not at the top: an old Python must reach the version check

    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"][field]


def list_requirements() -> list[str]:
    """Return gradsum's requirements other than torch."""
    return [each for each in read_project("dependencies") if not re.match(r"torch(?![\w.-])", each)]


def run(what: str, hint: str, *command: object) -> None:
    """Run a step, and exit with ``hint`` if it fails."""
    try:
        subprocess.run([str(word) for word in command], check=True, timeout=TIMEOUT)
    except (OSError, subprocess.SubprocessError) as error:
        sys.exit(f"cannot {what}: {error}\n  hint: {hint}")


def install(folder: Path, source: Path) -> None:
    """Install ``source``, a clone or a wheel, into the virtual environment ``folder``."""
    python = folder / "bin" / "python"
    if not (folder / "pyvenv.cfg").exists():
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            sys.exit(f"{folder} is not a virtual environment\n  hint: choose a new directory")
    if not (folder / "bin" / "pip").exists():
        hint = "choose a writable directory; on Debian, install python3-venv"
        run(f"create {folder}", hint, sys.executable, "-m", "venv", folder)
    # Otherwise pip could change an older Python's working installation before it refuses gradsum.
    check = f"import sys; sys.exit(sys.version_info < {OLDEST_PYTHON})"
    hint = "its Python is missing or too old: remove that directory, or choose a new one"
    run(f"use {folder}", hint, python, "-I", "-c", check)
    pip = (python, "-I", "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
    hint = "see pip's message above"
    # Without --no-warn-conflicts, an upgrade reports the missing torch as an error.
    pinned = ("--no-warn-conflicts", "--constraint", ROOT / "constraints.txt")
    run("install the requirements", hint, *pip, *pinned, *list_requirements())
    run("install gradsum", hint, *pip, "--no-deps", "--force-reinstall", source)
    run("load the daemons", "report this as a bug", python, "-I", "-c", f"import {DAEMONS}")
    run("check the C kernels", "report this as a bug", python, "-I", "-c", WARN_IF_SLOW)
    run("run gradsum", "report this as a bug", folder / "bin" / "gradsum", "version")


def main() -> None:
    """Parse the command line and install."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, metavar="DIR", help="for example /opt/gradsum")
    parser.add_argument(
        "--wheel", type=Path, metavar="FILE", help="install this wheel of the same release"
    )
    args = parser.parse_args()
    if sys.version_info < OLDEST_PYTHON:
        parser.error("gradsum needs Python 3.14 or newer: run this script with such a Python")
    if args.wheel and not args.wheel.is_file():
        parser.error(f"--wheel {args.wheel} is not a file")
    # The requirements are this clone's, and a wrong wheel would replace a working installation.
    wanted = f"gradsum-{read_project('version')}-*.whl"
    if args.wheel and not args.wheel.match(wanted):
        parser.error(f"--wheel {args.wheel} is not of this clone's release: expected {wanted}")
    install(args.folder.expanduser().absolute(), args.wheel.absolute() if args.wheel else ROOT)


if __name__ == "__main__":
    main()
