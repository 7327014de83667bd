"""The argparse commands and options as plain data, for shell completion and the man page.

The metavar gives the type of a value: FILE and DIR are paths, and ``auto|tcp|shm`` lists choices.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

PATH: Final = "FILE"
DIRECTORY: Final = "DIR"
SETTINGS: Final = "settings"
"""Title of the argparse group of settings, which several commands share."""


class Argument(NamedTuple):
    """A command-line option, or a positional argument if ``flags`` is empty.

    Attributes:
        value: the metavar, or "" if it takes no value.
        words: the choices, if any.
        shared: whether it is a setting.
    """

    flags: tuple[str, ...]
    value: str
    words: tuple[str, ...]
    text: str
    repeats: bool
    shared: bool

    @property
    def short(self) -> str:
        """The help text, shortened for a completion menu."""
        return brief(self.text)


class Command(NamedTuple):
    """A subcommand with its usage line, options and positional arguments."""

    name: str
    text: str
    usage: str
    options: tuple[Argument, ...]
    operands: tuple[Argument, ...]
    epilog: str


def tree(parsers: Mapping[str, argparse.ArgumentParser]) -> tuple[Command, ...]:
    """Convert argparse parsers, keyed by command name, to ``Command`` records."""
    return tuple(_command(name, parser) for name, parser in parsers.items())


def _command(name: str, parser: argparse.ArgumentParser) -> Command:
    arguments = tuple(_arguments(parser))
    return Command(
        name,
        parser.description or "",
        _usage(parser),
        tuple(each for each in arguments if each.flags),
        tuple(each for each in arguments if not each.flags),
        parser.epilog or "",
    )


def _usage(parser: argparse.ArgumentParser) -> str:
    """Return a usage line that spells out only positional arguments and required options."""
    if parser.usage:
        return parser.usage
    parts = [parser.prog, "[options]"]
    for argument in parser._actions:
        words = argument.metavar or "|".join(map(str, argument.choices or ())) or argument.dest
        if not argument.option_strings:
            parts.append(str(words))
        elif argument.required:
            parts.append(f"{argument.option_strings[0]} {words}")
    return " ".join(parts)


def _arguments(parser: argparse.ArgumentParser) -> Iterator[Argument]:
    for group in parser._action_groups:
        for action in group._group_actions:
            metavar = str(action.metavar or "")
            words = tuple(map(str, action.choices or ()))
            if "|" in metavar:
                words = tuple(metavar.split("|"))
            takes = action.nargs != 0
            value = metavar or "|".join(words) or action.dest.upper() if takes else ""
            text = (action.help or "") % (vars(action) | {"prog": parser.prog})
            repeats = action.nargs == argparse.REMAINDER or isinstance(
                action, argparse._AppendAction
            )
            shared = group.title == SETTINGS
            yield Argument(tuple(action.option_strings), value, words, text, repeats, shared)


def brief(text: str, width: int = 70) -> str:
    """Return the first clause of a help text, truncated at a word boundary."""
    for end in ("; ", " (", ": "):
        text = text.partition(end)[0]
    if len(text) > width:
        text = text[:width].rpartition(" ")[0] + " ..."
    return text.rstrip(".")
