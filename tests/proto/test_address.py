"""HOST:PORT texts: what is taken, what is refused and how it is said."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradsum.errors import ConfigError
from gradsum.proto.address import (
    Address,
    check_bind_address,
    is_loopback,
    is_unspecified,
    parse_address,
    parse_addresses,
    parse_advertised,
)
from gradsum.proto.transport.ports import numeric


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:7700", "127.0.0.1", 7700),
        ("tcp://10.0.0.1:1", "10.0.0.1", 1),
        ("node-3.cluster:0", "node-3.cluster", 0),
        ("[::1]:65535", "::1", 65_535),
        ("[fe80::1%eth0]:7700", "fe80::1%eth0", 7700),
    ],
)
def test_good_addresses(text: str, host: str, port: int) -> None:
    assert parse_address(text) == Address(host, port)


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":",
        "host",
        "host:",
        ":7700",
        "host:seven",
        "host:-1",
        "host:65536",
        "host:7 7",
        "::1:7700",
        "[]:7700",
        "host:٣",
        "host:+1",
    ],
)
def test_bad_addresses_are_refused_by_name(text: str) -> None:
    with pytest.raises(ConfigError) as raised:
        parse_address(text, "--bind")
    assert "--bind" in raised.value.message
    assert raised.value.hint


@given(st.sampled_from(["a", "10.1.2.3", "::1", "fe80::2"]), st.integers(0, 65_535))
def test_addresses_round_trip(host: str, port: int) -> None:
    address = Address(host, port)
    assert parse_address(str(address)) == parse_address(address.endpoint) == address


def test_several_addresses_have_commas_between() -> None:
    assert parse_addresses("a:1") == (Address("a", 1),)
    assert parse_addresses("a:1, [::1]:2") == (Address("a", 1), Address("::1", 2))
    with pytest.raises(ConfigError, match="'' is not HOST:PORT"):
        parse_addresses("a:1,")


@given(st.text(max_size=20))
def test_any_text_is_an_address_or_a_config_error(text: str) -> None:
    try:
        address = parse_address(text)
    except ConfigError:
        return
    assert address.host
    assert 0 <= address.port <= 65_535


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.0.1", "::1", "localhost", "::ffff:127.0.0.1"])
def test_loopback(host: str) -> None:
    assert is_loopback(host)


@pytest.mark.parametrize("host", ["0.0.0.0", "10.0.0.1", "::", "example.org", "local", ""])
def test_not_loopback(host: str) -> None:
    assert not is_loopback(host)


@pytest.mark.parametrize(
    "host", ["0", "0x0", "0.0", "::0", "::", "0:0:0:0:0:0:0:0", "0.0.0.0", "::ffff:0.0.0.0"]
)
def test_all_ways_to_write_all_interfaces(host: str) -> None:
    assert is_unspecified(numeric(host))
    assert numeric("node7") == "node7", "names are for others to look up"


def test_the_address_that_a_name_stands_for_decides_who_may_listen() -> None:
    check_bind_address("vm", "127.0.0.1", safe=False)
    check_bind_address("node7", "10.0.0.7", safe=True)
    with pytest.raises(ConfigError, match=r"on node7, which is 10\.0\.0\.7 without authentication"):
        check_bind_address("node7", "10.0.0.7", safe=False)
    for safe in (False, True):
        with pytest.raises(ConfigError, match=r"all interfaces \(any, which is 0\.0\.0\.0\)"):
            check_bind_address("any", "0.0.0.0", safe=safe)


@pytest.mark.parametrize(
    ("text", "reached"),
    [
        (None, "10.0.0.1:7711"),
        ("gateway", "gateway:7711"),
        ("fd00::1:7710", "[fd00::1:7710]:7711"),
        ("[fd00::1]", "[fd00::1]:7711"),
        ("gateway:17710-17713", "gateway:17711"),
        ("gateway:41877,41052,9,80", "gateway:41052"),
        ("[fd00::1]:9, 500-502", "[fd00::1]:500"),
        ("gateway:443", "gateway:444"),
        ("[fd00::1]:65532-65535", "[fd00::1]:65533"),
    ],
)
def test_advertised_ports_follow_the_port_range(text: str | None, reached: str) -> None:
    assert str(parse_advertised(text, "7710-7713").translate(Address("10.0.0.1", 7711))) == reached


@pytest.mark.parametrize(
    ("text", "port_range", "error"),
    [
        ("gateway:17710", None, "add them as --port-range"),
        ("gateway:17710-17711", "7710-7713", "does not name 4 ports"),
        ("gateway:17713-17710", "7710-7713", "such as 17713-17716"),
        ("gateway:65533", "7710-7713", "to ports 65533-65536"),
        ("gateway:5,9", "7710-7713", "does not name 4 ports"),
        ("gateway:5,9,4-5", "7710-7713", "names a port twice"),
        ("gateway:1-4,9-7", "7710-7713", "does not name 4 ports"),
        ("gateway:1,2,3,70000", "7710-7713", "from 1 to 65535"),
        ("gateway:5,gateway:9", "7710-7711", "is not HOST"),
        ("gateway:0", "7710-7713", "to ports 0-3"),
        *(
            (text, "7710-7713", "is not HOST")
            for text in ("a:", ":1", "a:b", "a:1-", "[::1", "[]:1")
        ),
    ],
)
def test_bad_advertised_ports_are_refused(text: str, port_range: str | None, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        parse_advertised(text, port_range)
