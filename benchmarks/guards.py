"""Compares each row with its published figures on the same kind of processor.

docs/guards.json has ``guards``, a ``Guard`` by processor and row, and ``losses``, a list of
``Loss``. The section Guards of benchmarks/README.md explains the rules.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatch
from typing import Any, Final, TypedDict

from benchmarks.harness.errors import Failed
from benchmarks.harness.results import Result, list_peers
from benchmarks.row import Row
from benchmarks.rows import ROWS

LEAST_NOISE: Final = 0.05  # of a figure
MOST_NOISE: Final = 0.25
MACHINE_NOISE: Final = 0.4  # without a peer, nothing cancels a change of the machine's speed
EROSION: Final = 1.5  # margins by which a figure may be worse than the best one
_ROWS: Final = {row.name: row for row in ROWS}


class Guard(TypedDict):
    """The published figures of one row on one kind of processor."""

    last: float | None  # None if it was undefined
    best: float  # since the guard was last lost
    margin: float  # in the figure's unit


class Loss(TypedDict):
    """The guards that one run has lost for one reason."""

    date: str
    processor: str
    reason: str
    rows: dict[str, list[float | None]]  # the guard's best figure, and the new one


def name_processor(run: Mapping[str, Any]) -> str:
    """Return the kind of a run's processor: its model and the number of cores."""
    if "machine" not in run:
        return "an unknown processor"
    return "{processor}, {cores} cores".format_map(run["machine"])


def check_guards(record: Mapping[str, Any], file: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return sentences on the guards that a result file loses, and on its unguarded rows."""
    lost, unguarded = [], []
    for row, result, run in _list_measured(file):
        processor = name_processor(run)
        guard = record["guards"].get(processor, {}).get(row.name)
        if guard is None:
            unguarded.append(f"{row.name} has no guard on {processor} until it is published")
        elif result["figure"] is None and result["missing"]:
            unguarded.append(f"{row.name} has no guard without {', '.join(result['missing'])}")
        elif fault := _find_fault(row, guard, result["figure"]):
            lost.append(f"{fault} on {processor}. Compare with --before COMMIT")
    return lost, unguarded


def update_guards(
    record: dict[str, Any], file: Mapping[str, Any], reasons: Sequence[Sequence[str]]
) -> None:
    """Enter a result file's figures into ``record``. A reason is a pattern of rows and a text.

    A row's first figure on a processor must keep the guards of the others, since it replaces
    theirs in the manual. Raises Failed if a lost guard has no reason.
    """
    guards, refused, losses = record["guards"], [], dict[str, Loss]()
    for row, result, run in _list_measured(file):
        processor, figure = name_processor(run), result["figure"]
        own = guards.setdefault(processor, {})
        reason = next((text.strip() for rows, text in reasons if fnmatch(row.name, rows)), "")
        is_lost = False
        for place in [processor] if row.name in own else guards:
            guard = guards[place].get(row.name)
            if guard and (fault := _find_fault(row, guard, figure)):
                is_lost = True
                loss = Loss(date=run["date"][:10], processor=processor, reason=reason, rows={})
                losses.setdefault(reason, loss)["rows"][row.name] = [guard["best"], figure]
                if not reason:
                    refused.append(f"{fault} on {place}")
        if figure is not None:
            best = figure
            if row.name in own and not is_lost:
                best = max(figure, own[row.name]["best"], key=row.measure.score)
            margin = _estimate_noise(row, result) * max(abs(figure), row.measure.least_scale)
            own[row.name] = Guard(last=figure, best=best, margin=float(f"{margin:.3g}"))
        elif row.name in own:
            own[row.name]["last"] = None
    if refused:
        remedy = "nothing was published: repair these rows, or add --reason ROW 'why it is worse'"
        raise Failed("\n".join([*refused, remedy]))
    record["losses"] += losses.values()


def format_figure(figure: float | None) -> str:
    """Return a figure with three digits."""
    return "undefined" if figure is None else f"{figure:.3g}"


def _list_measured(file: Mapping[str, Any]) -> Iterator[tuple[Row, Result, Mapping[str, Any]]]:
    for result in file["rows"]:
        if "seconds" in result and result["name"] in _ROWS:
            yield _ROWS[result["name"]], result, result.get("run", file)


def _find_fault(row: Row, guard: Guard, figure: float | None) -> str | None:
    """Return a sentence on how a figure misses its guard, or None if it keeps it."""
    measure, last, best, margin = row.measure, guard["last"], guard["best"], guard["margin"]
    start = f"{row.name} is {format_figure(figure)}, which misses its guard"
    if figure == last:
        return None
    if figure is None:
        return f"{start}: the last figure was {format_figure(last)}"
    nearby = figure * (1 - LEAST_NOISE), figure, figure * (1 + LEAST_NOISE)
    is_near_target = any(measure.meets_target(value, row.target) for value in nearby)
    if measure.meets_target(best, row.target) and not is_near_target:
        return f"{start} {measure.relation} {row.target}, a target that it has reached"
    for name, earlier, allowed in ("last", last, margin), ("best", best, EROSION * margin):
        if earlier is not None and measure.score(figure) < measure.score(earlier) - allowed:
            return f"{start}: it may be {allowed:.2g} worse than the {name} figure, {earlier:.3g},"
    return None


def _estimate_noise(row: Row, result: Result) -> float:
    """Return the share of a figure by which another run of the same code may differ."""
    if row.measure.noise is not None:
        return row.measure.noise
    labels, runs = list(result["contenders"]), result.get("figures")
    if not (peers := list_peers(labels)):
        return MACHINE_NOISE
    noise = LEAST_NOISE
    if runs:
        noise += 1 - min(runs) / max(runs)
    for label in labels[0], min(peers, key=result["seconds"].__getitem__):
        job = result["contenders"][label][0]
        if job["rounds"] == 1 and not runs:
            return MOST_NOISE
        spread = job["spread"]["seconds"]
        noise += (spread["q3"] - spread["q1"]) / spread["median"]
    return min(noise, MOST_NOISE)
