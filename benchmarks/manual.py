"""Writes the figures of a result file into the tables of the README and the manual.

A comment above a table selects its rows by patterns, and may give the template of a line::

    <!-- ours gpt2-*-attach | {case} | {speedup:.2f} | -->

``first`` makes one line for a row, ``ours`` one for each of gradsum's contenders, and ``all`` one
for each peer too. The table's header is written by hand. If its last column is ``version``, that is
filled with the version of gradsum that has measured the row.

Other tables and paragraphs are written by hand altogether, below ``<!-- figures ROW ... -->``. Up
to the next blank line, each number with two decimals is then the figure of the next named row.
``ROW:keys`` is the speedup of that row's contender with keys.

The paragraph after ``<!-- run -->`` names the machines and the software of the page's rows. The
table and the paragraph after ``<!-- goals -->`` have missed goals.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatch
from typing import Any, Final

from benchmarks.goals import list_goal_lines
from benchmarks.harness.errors import Failed
from benchmarks.harness.results import PACKAGES, Result, compute_speedup, judge_speedup, list_peers
from benchmarks.harness.spec import ROOT
from benchmarks.rows import (
    BY_RATIO,
    CUDA_ROWS,
    HEADLINES,
    LABELS,
    PLOTTED_HEADLINES,
    ROWS,
    SCALE_ROWS,
)

SUMMARIES: Final = (ROOT / "README.md", ROOT / "docs/performance.md")
PAGES: Final = (
    *SUMMARIES,
    ROOT / "docs/reference/measurements.md",
    ROOT / "benchmarks/README.md",
)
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
_FIGURES: Final = re.compile(
    r"^(?P<head><!-- figures (?P<patterns>[^\n]+) -->\n)(?P<body>(?:.+\n)+)", re.MULTILINE
)
_NUMBER: Final = re.compile(r"\b\d+\.\d\d\b")
_ROWS: Final = {row.name: row for row in ROWS}
_MODELED: Final = {row.name for row in (*CUDA_ROWS, *SCALE_ROWS)}
_WITH_KEYS: Final = ":keys"


def list_cited_rows() -> set[str]:
    """Return the names of the rows that the manual's tables and plots need."""
    texts = [page.read_text("utf-8") for page in PAGES]
    names = [*map(_list_names, texts), *list_plots().values()]
    if any(_GOALS.search(text) for text in texts):
        names.append([row.name for row in ROWS if row.target is not None and row.is_goal])
    return set[str]().union(*names)


def list_summary_rows() -> set[str]:
    """Return the names of the rows that each release measures again: those of the summaries."""
    return set(HEADLINES).union(*(_list_names(page.read_text("utf-8")) for page in SUMMARIES))


def list_plots() -> dict[str, list[str]]:
    """Return the name of each plot's file, and the names of its rows."""
    plots = {"headlines.png": list(PLOTTED_HEADLINES), "nccl.png": list(BY_RATIO)}
    for row in ROWS:
        if row.claim:
            plots.setdefault(f"{row.claim.system.lower()}.png", []).append(row.name)
    return plots


def fill_page(text: str, results: Mapping[str, Any]) -> str:
    """Return a page with the figures of ``results``. Raise Failed if a row was not measured."""
    measured = {row["name"]: row for row in results["rows"] if "seconds" in row}

    def select_rows(patterns: str) -> list[Result]:
        names = _match_names(patterns)
        if missing := [name for name in names if name not in measured]:
            raise Failed(f"not measured: {', '.join(missing)}")
        return [measured[name] for name in names]

    def fill_table(table: re.Match[str]) -> str:
        template = table["line"] or _SPEEDUPS
        if "| version |\n" in table["head"]:
            template += " {version} |"
        lines = (
            template.format(**fields, version=_read_version(row, results))
            for row in select_rows(table["patterns"])
            for fields in _list_fields(row, table["scope"])
        )
        return table["head"] + "".join(f"{line}\n" for line in lines)

    def fill_figures(passage: re.Match[str]) -> str:
        values = [
            _compute_speedup_with_keys(row) if pattern.endswith(_WITH_KEYS) else row["figure"]
            for pattern in passage["patterns"].split()
            for row in select_rows(pattern)
        ]
        count = len(_NUMBER.findall(passage["body"]))
        if count != len(values):
            raise Failed(f"{passage['head'].strip()} names {len(values)} rows for {count} numbers")
        figures = (f"{value:.2f}" for value in values)
        return passage["head"] + _NUMBER.sub(lambda _: next(figures), passage["body"])

    def fill_goals(table: re.Match[str]) -> str:
        return table["head"] + "".join(f"{line}\n" for line in list_goal_lines(ROWS, measured))

    def fill_run(paragraph: re.Match[str]) -> str:
        rows = select_rows(" ".join(_list_names(paragraph.string)))
        return f"<!-- run -->\n\n{_describe_runs(rows, results)}\n"

    text = _RUN.sub(fill_run, text)
    text = _GOALS.sub(fill_goals, text)
    text = _FIGURES.sub(fill_figures, text)
    return _TABLE.sub(fill_table, text)


def _list_names(text: str) -> list[str]:
    """Return the names of the rows that a page's tables and passages cite."""
    tables = [each for kind in (_TABLE, _FIGURES) for each in kind.finditer(text)]
    return [name for table in tables for name in _match_names(table["patterns"])]


def _read_version(row: Result, results: Mapping[str, Any]) -> str:
    return str(row.get("run", results).get("machine", {}).get("gradsum", "unknown"))


def _compute_speedup_with_keys(row: Result) -> float:
    for label in row["seconds"]:
        if label.startswith("gradsum") and label.endswith(", keys"):
            return compute_speedup(row["seconds"], label)
    raise Failed(f"{row['name']} has no contender with keys")


def _match_names(patterns: str) -> list[str]:
    words = patterns.replace(_WITH_KEYS, "").split()
    matches = {p: [row.name for row in ROWS if fnmatch(row.name, p)] for p in words}
    if unknown := [pattern for pattern, names in matches.items() if not names]:
        raise Failed(f"a table of the manual names {unknown[0]!r}, which is not in rows.py")
    return [name for names in matches.values() for name in names]


def _list_fields(row: Result, scope: str) -> Iterator[dict[str, Any]]:
    """Yield the fields of a template for each line of a row."""
    heading = _ROWS[row["name"]].title
    seconds, title = row["seconds"], _ROWS[row["name"]].case
    labels = [label for label in seconds if label in row["contenders"] and label != "limit"]
    peers = sorted(list_peers(labels), key=seconds.__getitem__)
    shown = [label for label in labels if scope == "all" or label not in peers]
    for index, label in enumerate(shown[:1] if scope == "first" else shown):
        job = row["contenders"][label][0]
        medians = {name: spread["median"] for name, spread in job["spread"].items()}
        steps = job["summary"].get("steps", 1)  # in a round
        variant = label.removeprefix("gradsum").removeprefix(", ")
        speedup = compute_speedup({k: seconds[k] for k in labels}, label) if peers else None
        yield {
            **job["summary"],
            **medians,
            **{name: medians[name] / steps for name in medians if name.endswith("_cpu")},
            **row["values"],
            "name": row["name"],
            "heading": heading,
            "label": LABELS.get(row["name"], title),
            "title": title,
            "case": ", ".join(filter(None, ("the same" if index else title, variant))),
            "contender": label,
            "figure": row["figure"],
            "time": _format_time(row, label),
            "peers": "" if index else "; ".join(f"{p} {_format_time(row, p)}" for p in peers),
            "speedup": speedup,
            "verdict": "" if speedup is None else judge_speedup(speedup),
            "baseline": peers[0] if peers else "",
            "evidence": "modeled" if row["name"] in _MODELED else "measured on CPUs",
        }


def _format_time(row: Result, label: str) -> str:
    """Return the time, and half of the interquartile range if there were several rounds."""
    job, seconds = row["contenders"][label][0], row["seconds"][label]
    spread = job["spread"]["seconds"]
    text = f"{seconds:.3g} s" if seconds >= 0.9995 else f"{1e3 * seconds:.3g} ms"
    if job["rounds"] < 3 or row["name"] in _MODELED:  # whose rates are assumed
        return text
    return f"{text} ±{(spread['q3'] - spread['q1']) / 2 / seconds:.0%}"


def _describe_runs(rows: Iterable[Result], results: Mapping[str, Any]) -> str:
    """Return a sentence on the machines and the software of these rows."""
    firsts = [row.get("run", results) for row in rows]
    machines = [run["machine"] for first in firsts for run in (first, *first.get("resumed", ()))]
    hardware = _join_distinct(f"{each['cores']} cores ({each['processor']})" for each in machines)
    software = [f"Python {_join_distinct(each['python'] for each in machines)}"]
    for name in ("gradsum", *PACKAGES):
        versions = _join_distinct(sorted(each[name] for each in machines if name in each))
        if versions:
            software.append(f"{name} {versions}")
    return f"Measured on {hardware} without a GPU, with {', '.join(software)}."


def _join_distinct(words: Iterable[str]) -> str:
    return " or ".join(dict.fromkeys(words))
