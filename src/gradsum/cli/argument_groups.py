"""Options that several commands share: groups of settings, and types with a clear refusal."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence

from gradsum.settings.table import options
from gradsum.settings.values import Kind, count

LOGGING = ("log_level", "log_format")
LIVENESS = ("heartbeat", "suspect", "lease")
FLOW = (
    "transport",
    "schedule",
    "slice_bytes",
    "credit_bytes",
    "skew_bytes",
    "pack_bytes",
    "park_bytes",
)
DATA_PLANE = ("encrypt", "connections", "io_threads")
TUNING = ("tune", "tune_file")
LIMITS = ("max_tensors", "max_job_bytes")
MONITORING = ("http", "http_token")
DAEMON = (
    "keys",
    "insecure",
    "deterministic",
    *FLOW,
    *LIMITS,
    *LIVENESS,
    "start_timeout",
    "connect_timeout",
    "shutdown_timeout",
    "flight",
    *LOGGING,
)
WORKER = (
    "local",
    "checksum",
    *DATA_PLANE,
    "compression",
    "deterministic",
    "nan_guard",
    "share_gradients",
    *FLOW,
    *LIMITS,
    *LIVENESS,
    "start_timeout",
    "connect_timeout",
    "stall_warning",
    "stall_timeout",
    "request_timeout",
    "shutdown_timeout",
    "trace",
    "flight",
    *LOGGING,
)


def add_settings(parser: argparse.ArgumentParser, names: Sequence[str]) -> None:
    """Add options of the settings table; None if not given."""
    group = parser.add_argument_group("settings", "also as GRADSUM_<NAME> or in gradsum.toml")
    group.add_argument("--config", metavar="FILE", help="TOML file with settings")
    for option in options():
        if option.name not in names:
            continue
        text = option.doc.replace("%", "%%")
        if option.default is True:
            group.add_argument(option.flag, action=argparse.BooleanOptionalAction, help=text)
        elif option.kind.metavar == "BOOL":
            group.add_argument(option.flag, action="store_const", const=True, help=text)
        else:
            shown = "" if option.default is None else f" (default {option.default})"
            group.add_argument(option.flag, metavar=option.kind.metavar, help=text + shown)


def checked(kind: Kind) -> Callable[[str], object]:
    """An argparse type for options that are not settings."""

    def read(text: str) -> object:
        try:
            return kind.read(text)
        except (ValueError, TypeError, OverflowError):
            raise argparse.ArgumentTypeError(f"{text!r} is not {kind.allowed}") from None

    return read


def add_elastic(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--min-workers",
        type=checked(count(1)),
        default=0,
        metavar="N",
        help="keep training while at least N workers remain, and admit new ones "
        "(default: losing a worker fails the job)",
    )
    parser.add_argument(
        "--max-workers",
        type=checked(count(1)),
        default=0,
        metavar="N",
        help="most workers of an elastic job (default: as many as at the start)",
    )


def add_jobs(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--jobs", type=checked(count(1)), default=0, metavar="J", help=text)


def add_share(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--share",
        type=_share,
        action="append",
        metavar="JOB=WEIGHT",
        help="weight of a job on links that servers share (default 1); * in a name fits any text; "
        "repeatable, the first that fits counts",
    )


def _share(text: str) -> tuple[str, float]:
    job, _, weight = text.rpartition("=")
    try:
        share = float(weight)
    except ValueError:
        share = 0.0
    if not job or not 0.01 <= share <= 100:
        allowed = "JOB=WEIGHT with a weight from 0.01 to 100, such as ann=3"
        raise argparse.ArgumentTypeError(f"{text!r} is not {allowed}")
    return job, share


def add_job(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--job", metavar="NAME", help="name of a job, if the service runs several")


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print JSON")
