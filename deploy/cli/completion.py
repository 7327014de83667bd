"""``gradsum completion``: scripts that complete commands, options, their values and paths.

A script is made from the options of this release, so it starts no Python while one types. The
metavar gives the type of a value: FILE and DIR are paths, and ``auto|tcp|shm`` lists choices.
"""

from __future__ import annotations

from typing import Any, Final

import shtab

from gradsum.deploy.cli.arguments import create_parsers

_PATHS: Final = {"FILE": shtab.FILE, "DIR": shtab.DIRECTORY, "command": shtab.FILE}

_ZSH_SOURCE: Final = """\
if [[ $zsh_eval_context[-1] == file ]]; then
  compdef _shtab_gradsum gradsum
  return
fi"""
"""Lets ``source`` load the script. shtab's own ending expects ``eval``, or a file in ``$fpath``."""


def create_script(shell: str) -> str:
    """Return the completion script for a shell."""
    parser, commands = create_parsers()
    for command in (parser, *commands.values()):
        vars(command)["color"] = False  # since Python 3.15, help texts can have escape sequences
        for action in command._actions:
            _mark_values(action)
    return shtab.complete(parser, shell, preamble=_ZSH_SOURCE if shell == "zsh" else "")


def _mark_values(action: Any) -> None:
    """Tell shtab which values an argument takes."""
    metavar = action.metavar or ""
    if metavar in _PATHS:
        action.complete = _PATHS[metavar]
    elif "|" in metavar:
        action.choices = metavar.split("|")
