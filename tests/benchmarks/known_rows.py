"""Measured rows with which tests compare the planner and the models.

reference-rows.json has the rows to which the formulas were fitted, most of which the manual does
not show. A row that the manual shows replaces its reference.
"""

import json
from pathlib import Path

_FOLDER = Path(__file__).parent
_REFERENCE = json.loads((_FOLDER / "reference-rows.json").read_text())
_PUBLISHED = json.loads((_FOLDER.parents[1] / "docs/results.json").read_text())["rows"]
KNOWN_ROWS = {row["name"]: row for row in (*_REFERENCE, *_PUBLISHED)}
