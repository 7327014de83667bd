"""The options of the commands that ask: status, jobs, stop, top, tune and doctor."""

from __future__ import annotations

import argparse
from typing import Final

from gradsum.cli.argument_groups import TUNING, WORKER, add_job, add_json, add_settings, checked
from gradsum.settings.values import seconds
from gradsum.system.paths import typed

SHORTEST_INTERVAL: Final = 0.1
"""Seconds between two questions to a coordinator, which has other work."""


def add_status(parser: argparse.ArgumentParser) -> None:
    add_json(parser)
    _add_timeout(parser, "the answer")
    add_settings(parser, ("coordinator", "keys"))


def _add_timeout(parser: argparse.ArgumentParser, limited: str) -> None:
    parser.add_argument(
        "--timeout",
        type=checked(seconds()),
        default=5.0,
        metavar="SECONDS",
        help=f"time limit for {limited} (default 5)",
    )


def add_job_status(parser: argparse.ArgumentParser) -> None:
    add_job(parser)
    add_status(parser)


def add_stop(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("job", metavar="JOB", help="name of the job, as gradsum jobs shows it")
    add_status(parser)


def add_top(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--interval",
        type=_interval,
        default=1.0,
        metavar="SECONDS",
        help=f"time between two pictures (default 1, at least {SHORTEST_INTERVAL:g})",
    )
    parser.add_argument("--once", action="store_true", help="print one picture and exit")
    add_job_status(parser)


def _interval(text: str) -> object:
    value = checked(seconds())(text)
    if isinstance(value, float) and value < SHORTEST_INTERVAL:
        raise argparse.ArgumentTypeError(f"{text!r} is less than {SHORTEST_INTERVAL:g} seconds")
    return value


def add_tune(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--file",
        type=typed,
        metavar="FILE",
        help="show the contents of a tune_file; does not contact the coordinator",
    )
    add_job_status(parser)


def add_doctor(parser: argparse.ArgumentParser) -> None:
    add_json(parser)
    _add_timeout(parser, "each check of another host")
    parser.add_argument(
        "--flight",
        nargs="?",
        const="",
        metavar="DIR",
        help="analyse the flight records in DIR and report which ranks were missing (default: the "
        "folder that the setting flight names)",
    )
    names = ("coordinator", "bind", "keys", "insecure", *TUNING, *WORKER)
    add_settings(parser, [name for name in names if name != "flight"])
