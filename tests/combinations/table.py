"""The table of combinations in docs/compatibility.md. Run this module to rewrite it."""

import re
from pathlib import Path

from tests.combinations import pipelines, sparse, tables
from tests.combinations.cases import CASES, COMPRESSIONS
from tests.combinations.practices import PRACTICES
from tests.combinations.ways import WAYS

PAGE = Path(__file__).parents[2] / "docs" / "compatibility.md"
COLUMNS = WAYS | {"pipeline": pipelines.Pipelined}
ROWS = {
    "practice": {name: practice.__doc__ for name, practice in PRACTICES.items()},
    "compression": {name: f"compression `{name}`" for name in COMPRESSIONS if name != "none"},
    "topology": {"group": "`GRADSUM_LOCAL=group`", "relay": "relays", "site": "sites"},
}


def describe_cell(way, axis, value):
    if (way, value) == ("attach", "elastic"):  # these cases have a process group across nodes
        return "after [`init_node_group()`](elastic.md#stock-ddp-and-fsdp2)"
    cases = [c for c in CASES + pipelines.CASES if c.way == way and getattr(c, axis) == value]
    if all(case.refusals for case in cases):
        return "refused"
    return "ignored" if all(c.effective_compression != c.compression for c in cases) else "yes"


def render_page():
    rows = [["with", *(way.__doc__ for way in COLUMNS.values())]]
    for axis, titles in ROWS.items():
        for value, title in titles.items():
            rows.append([title, *(describe_cell(way, axis, value) for way in COLUMNS)])
    refused = (*tables.REFUSED, "pipeline")
    rows.append(["hosted tables", *("refused" if way in refused else "yes" for way in COLUMNS)])
    rows.append(["`sparse_gradients=True`", *map(sparse.describe_cell, COLUMNS)])
    titles = {}  # rows with equal cells are merged
    for title, *cells in rows:
        titles.setdefault(" | ".join(cells), []).append(title)
    common = "".join(f"- {title}\n" for title in titles.pop(" | ".join(["yes"] * len(COLUMNS))))
    lines = [f"| {'; '.join(merged)} | {cells} |\n" for cells, merged in titles.items()]
    lines.insert(1, "|---" * len(rows[0]) + "|\n")
    pattern = r"(?m)^\| with \|.*\n(?:\|.*\n)*\nEvery column supports:\n\n(?:- .*\n)*"
    before, after = re.split(pattern, PAGE.read_text("utf-8"))
    return f"{before}{''.join(lines)}\nEvery column supports:\n\n{common}{after}"


if __name__ == "__main__":
    PAGE.write_text(render_page(), "utf-8")
