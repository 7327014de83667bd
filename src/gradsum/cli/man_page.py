"""``gradsum man``: the manual page gradsum(1), made from the same texts as ``--help``.

Settings that several commands share are described once, after the commands.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from gradsum.cli.arguments import OVERVIEW
from gradsum.cli.command_tree import Argument, Command

INTRODUCTION: Final = """\
A job has a coordinator, one or more CPU servers, and the workers, which are the training \
processes. Workers push their gradients to the servers, and get the sums back."""

EXAMPLES: Final = (
    (
        "Train on two workers of this machine",
        "gradsum launch --standalone --nproc-per-node 2 -- python train.py",
    ),
    ("Monitor the job from another terminal", "gradsum top"),
)

LAUNCH: Final = """\
gradsum launch exits with the code of the process that failed first and was not merely a victim of \
another failure. A process that was killed by signal N counts as 128 + N."""


def page(commands: Sequence[Command], version: str, codes: Mapping[int, str]) -> str:
    """Render the man page in man(7) format.

    Args:
        codes: the meaning of each exit code.
    """
    return "\n".join(_lines(commands, version, codes)) + "\n"


def _lines(commands: Sequence[Command], version: str, codes: Mapping[int, str]) -> Iterator[str]:
    yield f'.TH GRADSUM 1 "" "gradsum {_text(version)}" "User Commands"'
    yield from (".SH NAME", r"gradsum \- sum the gradients of PyTorch training jobs")
    yield from (".SH SYNOPSIS", ".B gradsum", r".I COMMAND", "[options]")
    yield ".SH DESCRIPTION"
    for paragraph in OVERVIEW.split("\n\n"):
        yield from (_text(paragraph), ".PP")
    yield from (_text(INTRODUCTION), ".SH COMMANDS")
    for command in commands:
        yield from _command(command)
    yield from (".SH SETTINGS", "Commands take these as options. They can also be set by")
    yield "variables, such as GRADSUM_SLICE_BYTES for"
    yield from (r".BR \-\-slice\-bytes ,", "and by keys of gradsum.toml, such as slice_bytes.")
    for option in _settings(commands):
        yield from _argument(option)
    yield ".SH EXIT STATUS"
    for code, meaning in codes.items():
        yield from (".TP", f".B {code}", _text(meaning))
    yield from (".PP", _text(LAUNCH), ".SH EXAMPLES")
    for what, words in EXAMPLES:
        yield from (".TP", _text(what), f".B {_text(words)}")


def _command(command: Command) -> Iterator[str]:
    yield f".SS gradsum {command.name}"
    yield _text(command.text)
    yield from (".PP", f".I {_text(command.usage)}")
    for argument in (*command.operands, *command.options):
        if not argument.shared and "--help" not in argument.flags:
            yield from _argument(argument)
    if settings := [option.flags[0] for option in command.options if option.shared]:
        yield from (".PP", f"Settings: {_text(', '.join(settings))}")
    if command.epilog:
        yield from (".PP", ".nf", _text(command.epilog.rstrip(), whole_lines=True), ".fi")


def _settings(commands: Sequence[Command]) -> list[Argument]:
    """Return the shared options of all commands, by name."""
    found = {
        option.flags: option for command in commands for option in command.options if option.shared
    }
    return [found[flags] for flags in sorted(found)]


def _argument(argument: Argument) -> Iterator[str]:
    names = ", ".join(rf"\fB{_text(flag)}\fR" for flag in argument.flags)
    value = rf"\fI{_text(argument.value)}\fR" if argument.value else ""
    yield from (".TP", " ".join(part for part in (names, value) if part))
    yield _text(argument.text)


def _text(text: str, *, whole_lines: bool = False) -> str:
    """Escape a string for roff. Hyphens stay ASCII, so that options can be searched and copied."""
    text = text.replace("\\", r"\e").replace("-", r"\-")
    lines = text.split("\n") if whole_lines else [" ".join(text.split())]
    return "\n".join(rf"\&{line}" if line[:1] in (".", "'") else line for line in lines)
