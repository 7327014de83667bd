"""Resolves the command that ``gradsum launch`` is to run, and checks that it can be started."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from gradsum.errors import ConfigError

_WITH_VALUE = ("-W", "-X", "--check-hash-based-pycs")  # options of Python that take a value


def resolve(words: Sequence[str], *, module: bool = False, no_python: bool = False) -> list[str]:
    """Return the worker's full command line. Python code runs with the current interpreter.

    Args:
        words: the user's command.
        module: whether to run it as a module (``-m``).
        no_python: whether it is an executable rather than a script.

    Raises:
        ConfigError: If the command is empty, or the script or program is not found.
    """
    if not words:
        raise ConfigError(
            "nothing to run: gradsum launch was given no command for the workers",
            hint="gradsum launch ... -- python train.py",
        )
    if module:
        return [sys.executable, "-m", *words]
    if no_python:
        return [_program(words[0]), *words[1:]]
    if words[0] in ("python", "python3"):
        _check_script(find_script(words[1:]))
        return [sys.executable, *words[1:]]
    if words[0].endswith(".py") or not shutil.which(words[0]):
        _check_script(words[0])
        return [sys.executable, *words]
    return [_program(words[0]), *words[1:]]


def _program(word: str) -> str:
    found = shutil.which(word)
    if found is None:
        raise ConfigError(f"program {word!r} not found", hint="check the name and PATH")
    return found


def find_script(arguments: Sequence[str]) -> str | None:
    """Return the script among Python's arguments; None for ``-c``, ``-m``, ``-`` or no
    arguments."""
    words = iter(arguments)
    for word in words:
        if word in _WITH_VALUE:
            next(words, None)
        elif word in ("-", "-c", "-m"):
            return None
        elif not word.startswith("-"):
            return word
    return None


def _check_script(name: str | None) -> None:
    if name is None:
        return
    path = Path(name)
    if path.is_dir() and (path / "__main__.py").is_file():
        return
    if not path.is_file():
        if any(map(str.isspace, name)) and (shutil.which(name.split()[0]) or ".py " in name):
            hint = "it was passed as one argument: remove the quotes around the whole command"
            raise ConfigError(
                f"{name!r} is not a script: no such file exists, and the name looks like a whole "
                "command line",
                hint=hint,
            )
        raise ConfigError(f"script {name!r} does not exist", hint=f"looked in {Path.cwd()}")
    if not os.access(path, os.R_OK):
        raise ConfigError(f"script {name!r} cannot be read", hint="check its permissions")
