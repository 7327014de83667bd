"""Writes the figures of a result file into the tables of the README and docs/performance.md.

A comment above a table selects its rows by patterns, and may give the template of a line::

    <!-- ours gpt2-*-attach | {case} | {speedup:.2f} | -->

``first`` makes one line for a row, ``ours`` one for each of gradsum's contenders, and ``all`` one
for each peer too. The table's header is written by hand. The paragraph after ``<!-- run -->`` names
the machines and commits. The table and the paragraph after ``<!-- goals -->`` have missed goals.
The table after ``<!-- losses -->`` has the reasons for lost guards.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatch
from typing import Any, Final

from benchmarks.goals import list_goal_lines
from benchmarks.guards import Loss, format_figure
from benchmarks.harness.errors import Failed
from benchmarks.harness.results import PACKAGES, Result, compute_speedup, list_peers
from benchmarks.harness.spec import ROOT
from benchmarks.rows import BY_RATIO, HEADLINES, LABELS, ROWS

PAGES: Final = (ROOT / "README.md", ROOT / "docs/performance.md")
RESULTS: Final = ROOT / "docs/results.json"
GUARDS: Final = ROOT / "docs/guards.json"
PLOTS: Final = ROOT / "docs/images/paper"

_SPEEDUPS: Final = "| {case} | `{name}` | {time} | {peers} | {speedup:.2f} |"
_TABLE: Final = re.compile(
    r"^(?P<head><!-- (?P<scope>first|ours|all) (?P<patterns>[^|\n]+?)(?: (?P<line>\|.*\|))? -->\n"
    r"\|.*\n\|.*\n)(?:\|.*\n)*",
    re.MULTILINE,
)
_RUN: Final = re.compile(r"^<!-- run -->\n\n.*\n", re.MULTILINE)
_GOALS: Final = re.compile(
    r"^(?P<head><!-- goals -->\n\|.*\n\|.*\n)(?:\|.*\n)*\n.*\n", re.MULTILINE
)
_LOSSES: Final = re.compile(r"^(?P<head><!-- losses -->\n\|.*\n\|.*\n)(?:\|.*\n)*", re.MULTILINE)
_NAMED_LOSSES: Final = 3  # rows in a line of that table
_ROWS: Final = {row.name: row for row in ROWS}


def list_cited_rows() -> set[str]:
    """Return the names of the rows that the manual's tables and plots need."""
    texts = [page.read_text("utf-8") for page in PAGES]
    tables = [table for text in texts for table in _TABLE.finditer(text)]
    names = [*(_match_names(table["patterns"]) for table in tables), *list_plots().values()]
    if any(_GOALS.search(text) for text in texts):
        names.append([row.name for row in ROWS if row.target is not None])
    return set[str]().union(*names)


def list_plots() -> dict[str, list[str]]:
    """Return the name of each plot's file, and the names of its rows."""
    plots = {"headlines.png": list(HEADLINES), "nccl.png": list(BY_RATIO)}
    for row in ROWS:
        if row.claim:
            plots.setdefault(f"{row.claim.system.lower()}.png", []).append(row.name)
    return plots


def fill_page(text: str, results: Mapping[str, Any]) -> str:
    """Return a page with the figures of ``results``. Raise Failed if a row was not measured."""
    measured = {row["name"]: row for row in results["rows"] if "seconds" in row}

    def fill_table(table: re.Match[str]) -> str:
        names = _match_names(table["patterns"])
        if missing := [name for name in names if name not in measured]:
            raise Failed(f"not measured: {', '.join(missing)}")
        lines = (
            (table["line"] or _SPEEDUPS).format_map(fields)
            for name in names
            for fields in _list_fields(measured[name], table["scope"])
        )
        return table["head"] + "".join(f"{line}\n" for line in lines)

    def fill_goals(table: re.Match[str]) -> str:
        return table["head"] + "".join(f"{line}\n" for line in list_goal_lines(ROWS, measured))

    text = _RUN.sub(lambda _: f"<!-- run -->\n\n{_describe_runs(results)}\n", text)
    text = _GOALS.sub(fill_goals, text)
    return _TABLE.sub(fill_table, text)


def fill_losses(text: str, losses: Sequence[Loss]) -> str:
    """Return a page with a line for each recorded reason."""
    lines = []
    for loss in losses:
        rows = [
            f"`{name}` from {format_figure(old)} to {format_figure(new)}"
            for name, (old, new) in loss["rows"].items()
        ]
        if more := rows[_NAMED_LOSSES:]:
            rows[_NAMED_LOSSES:] = [f"and {len(more)} more"]
        reason = " ".join(loss["reason"].split()).replace("|", r"\|")
        lines.append(f"| {loss['date']} | {', '.join(rows)} | {reason} |\n")
    return _LOSSES.sub(lambda table: table["head"] + "".join(lines), text)


def _match_names(patterns: str) -> list[str]:
    matches = {p: [row.name for row in ROWS if fnmatch(row.name, p)] for p in patterns.split()}
    if unknown := [pattern for pattern, names in matches.items() if not names]:
        raise Failed(f"a table of the manual names {unknown[0]!r}, which is not in rows.py")
    return [name for names in matches.values() for name in names]


def _list_fields(row: Result, scope: str) -> Iterator[dict[str, Any]]:
    """Yield the fields of a template for each line of a row."""
    heading = _ROWS[row["name"]].title
    seconds, title = row["seconds"], _ROWS[row["name"]].case
    planned = row["values"].get("planned")
    labels = [label for label in seconds if label in row["contenders"] and label != "limit"]
    peers = sorted(list_peers(labels), key=seconds.__getitem__)
    shown = [label for label in labels if scope == "all" or label not in peers]
    for index, label in enumerate(shown[:1] if scope == "first" else shown):
        job = row["contenders"][label][0]
        medians = {name: spread["median"] for name, spread in job["spread"].items()}
        steps = job["summary"].get("steps", 1)  # in a round
        variant = label.removeprefix("gradsum").removeprefix(", ")
        yield {
            **job["summary"],
            **medians,
            **{name: medians[name] / steps for name in medians if name.endswith("_cpu")},
            **row["values"],
            "name": row["name"],
            "heading": heading,
            "label": LABELS.get(row["name"], title),
            "planned": "" if planned is None else f"{planned:.2f}",
            "title": title,
            "case": ", ".join(filter(None, ("the same" if index else title, variant))),
            "contender": label,
            "figure": row["figure"],
            "time": _format_time(row, label),
            "peers": "" if index else "; ".join(f"{p} {_format_time(row, p)}" for p in peers),
            "speedup": compute_speedup({k: seconds[k] for k in labels}, label) if peers else None,
        }


def _format_time(row: Result, label: str) -> str:
    """Return the time, and half of the interquartile range if there were several rounds."""
    job, seconds = row["contenders"][label][0], row["seconds"][label]
    spread = job["spread"]["seconds"]
    text = f"{seconds:.3g} s" if seconds >= 0.9995 else f"{1e3 * seconds:.3g} ms"
    if job["rounds"] < 3:
        return text
    return f"{text} ±{(spread['q3'] - spread['q1']) / 2 / seconds:.0%}"


def _describe_runs(results: Mapping[str, Any]) -> str:
    """Return a sentence on the file's run, and on the rows that come from other runs."""
    names = [row["name"] for row in results["rows"]]
    others: dict[tuple[str, ...], list[str]] = {}
    for row in results["rows"]:
        if "run" in row:
            others.setdefault(_describe_run(row["run"]), []).append(row["name"])
    if any("run" not in row for row in results["rows"]):
        main: tuple[str, ...] = _describe_run(results)
    else:
        main = next(iter(others))
        del others[main]
    clauses = [", ".join(main)]
    for (commit, *setup), own in others.items():
        differences = [part for part in setup if part not in main]
        rows = f"the row{'s' * (len(own) > 1)} {_abbreviate_names(own, names)}"
        clauses.append(", ".join([f"{rows} {commit}", *differences]))
    return f"Measured {'; '.join(clauses)}."


def _abbreviate_names(own: Sequence[str], names: Sequence[str]) -> str:
    """Return a list of rows, with a pattern for each family that it has completely."""
    words = []
    for name in own:
        pattern = f"{name.partition('-')[0]}-*"
        family = {other for other in names if fnmatch(other, pattern)}
        words.append(pattern if {name} < family <= set(own) else name)
    return ", ".join(f"`{word}`" for word in dict.fromkeys(words))


def _describe_run(results: Mapping[str, Any]) -> tuple[str, str]:
    """Return the date with the commit, and the machine with its software."""
    machine = results["machine"]
    versions = ", ".join(f"{name} {machine[name]}" for name in PACKAGES if name in machine)
    runs = results, *results.get("resumed", ())
    commits = dict.fromkeys(run["commit"][:8] + run["commit"][40:] for run in runs)  # "-dirty"
    dates = " and ".join(dict.fromkeys(run["date"][:10] for run in runs))
    pythons = " and ".join(dict.fromkeys(run["machine"]["python"] for run in runs))
    return (
        f"on {dates} at commit {', '.join(commits)}",
        f"on {machine['cores']} cores ({machine['processor']}) without a GPU, with Python "
        f"{pythons}, {versions}",
    )
