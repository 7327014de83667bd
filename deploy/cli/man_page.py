"""``gradsum man``: the manual page gradsum(1), made from the same texts as ``--help``."""

from __future__ import annotations

from typing import Final

from argparse_manpage.manpage import Manpage

from gradsum import __version__
from gradsum.deploy.cli.arguments import create_parsers
from gradsum.deploy.cli.exit_codes import MEANINGS

_INTRODUCTION: Final = """\
A job has a coordinator, one or more CPU servers, and the workers, which are the training \
processes. Workers push their gradients to the servers, and get the sums back."""

_EXAMPLES: Final = """\
Train on two workers of this machine:

  gradsum launch --standalone --nproc-per-node 2 -- python train.py

Monitor the job from another terminal:

  gradsum top"""

_LAUNCH_STATUS: Final = """\
gradsum launch exits with the code of the process that failed first and was not merely a victim of \
another failure. A process that was killed by signal N counts as 128 + N."""


def create_page() -> str:
    """Return the manual page in the format of man(7)."""
    parser, commands = create_parsers()
    parser.description = f"{parser.description}\n\n{_INTRODUCTION}"
    for command in commands.values():
        command.description = command.epilog  # Manpage prints the summary, but no epilog
    page = Manpage(parser, format="single-commands-section")
    page.description = "sum the gradients of PyTorch training jobs"
    page.source = f"gradsum {__version__}"
    page.manual = "User Commands"
    codes = [f".TP\n.B {code}\n{meaning}" for code, meaning in MEANINGS.items()]
    page.add_section("exit status", "=", "\n".join([*codes, ".PP", _LAUNCH_STATUS]))
    page.add_section("examples", "=", page.format_text(_EXAMPLES))
    return str(page)
