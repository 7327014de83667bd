"""Commands and options of argparse parsers as plain data, for shell completion and the manual.

What a value is follows from its placeholder in the help: FILE and DIR are paths, ``auto|tcp|shm``
are the words that are allowed.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

PATH: Final = "FILE"
FOLDER: Final = "DIR"
SETTINGS: Final = "settings"
"""Title of the options that several commands share."""


class Argument(NamedTuple):
    """An option, or without ``flags`` an operand. value: the placeholder of its value, or "".
    words: the allowed values, if they are few. shared: it is a setting."""

    flags: tuple[str, ...]
    value: str
    words: tuple[str, ...]
    text: str
    repeats: bool
    shared: bool

    @property
    def short(self) -> str:
        """The beginning of its description, for a menu."""
        return brief(self.text)


class Command(NamedTuple):
    """One command with its options and operands. usage: its words as argparse shows them."""

    name: str
    text: str
    usage: str
    options: tuple[Argument, ...]
    operands: tuple[Argument, ...]
    epilog: str


def tree(parsers: Mapping[str, argparse.ArgumentParser]) -> tuple[Command, ...]:
    """The commands whose parsers these are."""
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
    """Only operands and required options: the others are in the list."""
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
    """The first statement of a description, cut between words."""
    for end in ("; ", " (", ": "):
        text = text.partition(end)[0]
    if len(text) > width:
        text = text[:width].rpartition(" ")[0] + " ..."
    return text.rstrip(".")
