"""Finds the place in the user's script at which a thread stands, for reports of hangs.

The place is the innermost frame outside of the standard library, installed packages and gradsum.
If the script is itself installed, it is the innermost frame of the package that the process runs.
Only paths decide, so the stacks in flight records from other machines give the same place.
No variable and no line of source is read.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Sequence
from pathlib import Path, PurePath
from types import FrameType
from typing import Final, NamedTuple

MAX_NAME: Final = 80
"""Characters of a function's name, and of a file's name."""

_INSTALLED: Final = re.compile(r".*/(?:site|dist)-packages/(.+)")
_STANDARD: Final = re.compile(r"/lib(?:64)?/python3[.\dt]*/|^<frozen ")
_NO_SCRIPT: Final = re.compile(r"^<|/torchinductor_|/bin/[^/.]+$")  # generated code, and commands
_OWN_PACKAGES: Final = ("gradsum", "_gradsum_autoload.py")
_PACKAGE: Final = Path(__file__).parents[1]
_OWN_PATHS: Final = (f"{_PACKAGE}/", str(_PACKAGE.with_name("_gradsum_autoload.py")))


class Frame(NamedTuple):
    """A line of a function."""

    function: str
    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.function} ({self.file}:{self.line})"


class Place(NamedTuple):
    """The script's innermost frame, and that of an installed package that it has called, if any."""

    script: Frame
    library: Frame | None = None

    def __str__(self) -> str:
        if self.library is None:
            return str(self.script)
        return f"{self.script}, inside {self.library}"


def list_frames(innermost: FrameType) -> list[Frame]:
    """Return a thread's stack, innermost frame last."""
    stack = traceback.walk_stack(innermost)  # noqa: TID251
    frames = [Frame(it.f_code.co_name, it.f_code.co_filename, line or 0) for it, line in stack]
    return frames[::-1]


def find_script_frame(frames: Sequence[Frame]) -> int | None:
    """Return the index of the script's innermost frame, or None if the stack is empty."""
    foreign = [index for index, frame in enumerate(frames) if not _is_plumbing(frame.file)]
    written = [index for index in foreign if not _NO_SCRIPT.search(frames[index].file)]
    packages = {index: _find_package(frames[index].file) for index in written}
    if own := [index for index in written if not packages[index]]:
        return own[-1]
    program = next((name for name in packages.values() if name != "torch"), None)
    if program is not None:
        return max(index for index in written if packages[index] == program)
    if typed := [index for index in foreign if frames[index].file in ("<string>", "<stdin>")]:
        return typed[-1]
    return max(foreign or range(len(frames)), default=None)


def find_place(frames: Sequence[Frame]) -> Place | None:
    """Return the place of a thread with this stack, with short names of its files."""
    index = find_script_frame(frames)
    if index is None:
        return None
    called = [it for it in frames[index + 1 :] if _find_package(it.file)]
    called = [it for it in called if not _is_plumbing(it.file)]
    return Place(_shorten(frames[index]), _shorten(called[-1]) if called else None)


def _find_package(file: str) -> str:
    """Return the installed package to which a file belongs, or ""."""
    installed = _INSTALLED.match(file)
    return installed[1].partition("/")[0] if installed else ""


def _is_plumbing(file: str) -> bool:
    """Return whether a file belongs to the standard library or to gradsum."""
    if package := _find_package(file):
        return package in _OWN_PACKAGES
    return file.startswith(_OWN_PATHS) or _STANDARD.search(file) is not None


def _shorten(frame: Frame) -> Frame:
    installed = _INSTALLED.match(frame.file)
    file = installed[1] if installed else PurePath(frame.file).name
    return Frame(clean_name(frame.function[:MAX_NAME]), clean_name(file[-MAX_NAME:]), frame.line)


def clean_name(name: str) -> str:
    """Replace control characters, and the surrogates of a file name that no message can carry."""
    return "".join(char if char.isprintable() else "?" for char in name)
