"""The exit codes of release 0.5.0 stay, and so do the metrics that only some jobs have."""

import json
from pathlib import Path

import pytest

from tests.promises.v0_5_0.record import PARTS

RECORDED = json.loads(Path(__file__).with_name("recorded.json").read_text())


@pytest.mark.parametrize("part", RECORDED)
def test_entries_are_what_they_were(part):
    old, now = RECORDED[part], PARTS[part]()
    assert old
    for name, entry in old.items():
        for key, value in entry.items():
            found = now[name][key]
            assert set(value) <= set(found) if isinstance(value, list) else value == found, name
