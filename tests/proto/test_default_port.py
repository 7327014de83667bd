"""A coordinator's address needs no port, wherever it is given. Other addresses do."""

from __future__ import annotations

from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.errors import ConfigError
from gradsum.proto.address import parse_address, parse_addresses


@pytest.mark.parametrize(
    ("text", "whole"),
    [
        ("10.0.0.5", "10.0.0.5:7700"),
        ("tcp://10.0.0.5", "10.0.0.5:7700"),
        ("node-3.cluster", "node-3.cluster:7700"),
        ("3f2a9c", "3f2a9c:7700"),
        ("::1", "[::1]:7700"),
        ("fd00::a:b", "[fd00::a:b]:7700"),
        ("[fd00::1:2]", "[fd00::1:2]:7700"),
        ("[fe80::1%eth0]", "[fe80::1%eth0]:7700"),
        ("a, b:1 [::1]", "a:7700,b:1,[::1]:7700"),
    ],
)
def test_the_port_defaults_in_flags_variables_and_files(
    text: str, whole: str, tmp_path: Path
) -> None:
    file = tmp_path / "gradsum.toml"
    file.write_text(f'coordinator = "{text}"\n')
    assert load({"coordinator": text}, {}).coordinator == whole
    assert load({}, {"GRADSUM_COORDINATOR": text}).coordinator == whole
    assert load({}, {"GRADSUM_CONFIG": str(file)}).coordinator == whole
    assert ",".join(map(str, parse_addresses(text))) == whole


@pytest.mark.parametrize(
    "text", ["7700", "host 7700", "10.0.5", "10.0.0.5.7700", "host:", "a;b", "[]", "fd00::1:7700"]
)
def test_what_is_no_host_or_may_end_in_a_port_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"):
        load({"coordinator": text}, {})
    with pytest.raises(ConfigError):
        parse_addresses(text)


def test_other_addresses_need_their_port() -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"):
        load({"http": "127.0.0.1"}, {})
    with pytest.raises(ConfigError, match="HOST:PORT"):
        parse_address("10.0.0.5", "the server's address")
