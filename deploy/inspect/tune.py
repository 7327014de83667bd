"""``gradsum tune``: shows the progress of automatic tuning, or the contents of a ``tune_file``.

It changes nothing. If the coordinator does not tune, that is an error, with exit code 2.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from gradsum.deploy.inspect.status import columns, fetch_status
from gradsum.deploy.terminal_text import join_printable
from gradsum.errors import ConfigError, UsageError
from gradsum.ranges import format_bytes
from gradsum.scheduler.tuning.tune_record import TuneRecord, dump, parse
from gradsum.settings.table import Settings


def run(settings: Settings, timeout: float, *, as_json: bool, job: str = "") -> int:
    """Print the tuning state of the current or named job and return 0.

    Raises:
        Unreachable: If the coordinator does not reply.
        UsageError: If tuning is off.
    """
    status = fetch_status(settings, timeout, job)
    if not status.get("tunes"):
        raise UsageError(
            "tuning is off on this coordinator, so there are no results to show",
            hint="start the coordinator, or launch --standalone, with --tune or GRADSUM_TUNE=1",
        )
    state = status.get("tune") or {"state": "no job", "current": None, "best": None, "points": []}
    print(json.dumps(state, indent=2) if as_json else join_printable(describe(state)))
    return 0


def show(path: Path, *, as_json: bool) -> int:
    """Print the contents of a ``tune_file`` and return 0. Raises ConfigError for a file that cannot
    be used."""
    try:
        records = parse(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}", hint="see --file") from None
    except ValueError as error:
        raise ConfigError(
            f"cannot load tuning results from {path}: {error}",
            hint="is it a tune_file of this release?",
        ) from None
    print(dump(records).rstrip() if as_json else join_printable(_describe_records(records)))
    return 0


def describe(state: Mapping[str, Any]) -> Iterator[str]:
    """Yield the tuning state as lines of text, the fastest setting first."""
    yield f"state    {state['state']}"
    for name in ("current", "best"):
        if state[name]:
            yield f"{name:<8} {_text(state[name])}"
    points = sorted(state["points"], key=lambda point: point["seconds"])
    if points:
        yield ""
        yield from columns(
            ("slice", "window", "pack", "step ms", "steps", "predicted ms", "deviation"),
            [
                (
                    format_bytes(p["slice_bytes"]),
                    p["window"],
                    format_bytes(p["pack_bytes"]),
                    f"{p['seconds'] * 1e3:.2f}",
                    p["steps"],
                    f"{p['predicted'] * 1e3:.2f}",
                    f"{p['deviation'] * 1e3:.2f}",
                )
                for p in points
            ],
        )


def _text(setting: Mapping[str, int]) -> str:
    size, pack = format_bytes(setting["slice_bytes"]), format_bytes(setting["pack_bytes"])
    return f"slices of {size}, {setting['window']} in flight, {pack} packed"


def _describe_records(records: Mapping[str, TuneRecord]) -> Iterator[str]:
    yield from columns(
        ("job", "slice", "window", "pack", "step ms", "state", "tried"),
        [
            (
                key,
                format_bytes(r.setting.slice_bytes),
                r.setting.window,
                format_bytes(r.setting.pack_bytes),
                f"{r.seconds * 1e3:.2f}",
                r.state,
                r.points,
            )
            for key, r in records.items()
        ],
    )
