"""Writes the figures of a result file into the tables of the manual.

A comment above a table selects its rows by patterns, and may give the template of a line::

    <!-- first gpt2-*-attach | {label} | {speedup:.2f} | -->

``first`` makes one line for a row, ``ours`` one for each of gradsum's contenders, and ``all`` one
for each peer too. The table's header is written by hand. The paragraph after ``<!-- run -->`` names
the machine and the software of the page's rows.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatch
from typing import Any, Final

from benchmarks.harness.errors import Failed
from benchmarks.harness.results import PACKAGES, Result, compute_speedup, judge_speedup, list_peers
from benchmarks.harness.spec import ROOT
from benchmarks.rows import (
    CUDA_ROWS,
    LABELS,
    PLOTTED_HEADLINES,
    ROWS,
    SCALE_ROWS,
)

SUMMARY: Final = ROOT / "docs/performance.md"
PAGES: Final = (SUMMARY, ROOT / "docs/reference/measurements.md")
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
_ROWS: Final = {row.name: row for row in ROWS}
_MODELED: Final = {row.name for row in (*CUDA_ROWS, *SCALE_ROWS)}


def list_cited_rows() -> set[str]:
    """Return the names of the rows that the manual shows."""
    return {name for page in PAGES for name in _list_names(page.read_text("utf-8"))}


def list_plots() -> dict[str, list[str]]:
    """Return the file of each plot that the manual shows, and the names of its rows."""
    return {"headlines.png": list(PLOTTED_HEADLINES)}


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
        lines = (
            template.format(**fields)
            for row in select_rows(table["patterns"])
            for fields in _list_fields(row, table["scope"])
        )
        return table["head"] + "".join(f"{line}\n" for line in lines)

    def fill_run(paragraph: re.Match[str]) -> str:
        rows = select_rows(" ".join(_list_names(paragraph.string)))
        return f"<!-- run -->\n\n{_describe_runs(rows, results)}\n"

    text = _RUN.sub(fill_run, text)
    return _TABLE.sub(fill_table, text)


def _list_names(text: str) -> list[str]:
    """Return the names of the rows that a page's tables cite."""
    return [name for table in _TABLE.finditer(text) for name in _match_names(table["patterns"])]


def _match_names(patterns: str) -> list[str]:
    words = patterns.split()
    matches = {p: [row.name for row in ROWS if fnmatch(row.name, p)] for p in words}
    if unknown := [pattern for pattern, names in matches.items() if not names]:
        raise Failed(f"a table of the manual names {unknown[0]!r}, which is not in rows.py")
    return [name for names in matches.values() for name in names]


def _list_fields(row: Result, scope: str) -> Iterator[dict[str, Any]]:
    """Yield the fields of a template for each line of a row."""
    seconds = row["seconds"]
    caption = LABELS.get(row["name"], _ROWS[row["name"]].case)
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
            "label": caption,
            "case": ", ".join(filter(None, ("the same" if index else caption, variant))),
            "contender": label,
            "figure": row["figure"],
            "time": _format_time(row, label),
            "peers": "" if index else "; ".join(f"{p} {_format_time(row, p)}" for p in peers),
            "speedup": speedup,
            "verdict": "" if speedup is None else judge_speedup(speedup),
            "range": _format_range(row),
        }


def _format_range(row: Result) -> str:
    """Return the lowest and the highest figure of a row's jobs, if it had several."""
    figures = row.get("figures")
    return f"{min(figures):.2f} to {max(figures):.2f}" if figures else ""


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
