"""Positional arguments of Settings mean what they meant in the release that a script is for."""

import dataclasses
import random
from pathlib import Path

import pytest

from gradsum.config import Settings

LINES = Path(__file__).with_name("settings_fields.txt").read_text().splitlines()
CHANGED = dict.fromkeys(("insecure", "checksum", "nan_guard", "differentiable"), True) | {
    "port_range": "7000-7099",
    "keys": "/etc/keys",
    "encrypt": False,
    "cipher": "aes-gcm",
    "transport": "tcp",
    "local": "off",
    "connections": 2,
    "schedule": "fifo",
    "compression": "bf16",
    "slice_bytes": 4096,
    "heartbeat": 1,
    "trace": Path("traces"),
}


@pytest.mark.parametrize("line", LINES, ids=lambda line: line.split()[0])
def test_any_number_of_positional_values(line):
    names, rng = line.split()[1:], random.Random(0)
    for count in [*range(len(names) + 1)] * 5:
        chosen = {k: CHANGED[k] for k in names[:count] if k in CHANGED and rng.random() < 0.5}
        expected = Settings(**chosen)
        rest = {name: getattr(expected, name) for name in names[count:] if rng.random() < 0.5}
        found = Settings(*(getattr(expected, name) for name in names[:count]), **rest)
        assert dataclasses.astuple(found) == dataclasses.astuple(expected)


def test_new_fields_follow_those_of_the_last_release():
    names = LINES[-1].split()[1:]
    assert [each.name for each in dataclasses.fields(Settings)][: len(names)] == names
