"""Finds words that were meant as an option's value, but that argparse takes for the command."""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Sequence

from gradsum.settings.values import NO, YES


def read_flag(word: str) -> str:
    """Return an option's name in its usual spelling."""
    return word.partition("=")[0].replace("_", "-")


def explain_switch_value(
    words: Sequence[str], command: Sequence[str], switches: Collection[str]
) -> str:
    """Return why a switch among the ``words`` before ``command`` cannot have its value, or ""."""
    is_program = len(command) == 1 or (command and os.path.exists(command[0]))  # such as true(1)
    following = [*words[1:], "" if is_program or not command else command[0]]
    for word, value in zip(words, following, strict=False):
        flag = read_flag(word)
        if flag in switches and flag not in ("--no-python", "--module", "-m"):
            if "=" in word or value.lower() in (*YES, *NO):
                opposite = f"--no-{flag[2:]}"
                other = f"write {opposite}" if opposite in switches else "leave it out"
                return f"{flag} takes no value: write only {flag}, or {other}"
    return ""


def explain_split_value(words: Sequence[str], command: Sequence[str]) -> str:
    """Return how to write the last value of ``words`` if it continues in ``command``, or ""."""
    flags = [read_flag(word) for word in words if word.startswith("-")]
    if "--" not in command[1:] or not flags or {"-m", "--module"}.intersection(flags):
        return ""
    first = command[0]
    is_python = first in ("python", "python3") or first.endswith(".py")
    if first == "--" or is_python or os.path.exists(first) or shutil.which(first):
        return ""
    return (
        f"{first!r} after {flags[-1]} is neither an option nor a script: put a value with spaces "
        "in quotes, or separate a list only by commas"
    )
