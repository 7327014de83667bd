"""The messages, limits and examples of docs/internals/wire.md are those of the code."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gradsum.proto import control, data, dtypes, limits, peer, plans
from gradsum.proto.channel import HEAD
from gradsum.proto.handshake import Permit, Terms, Ticket
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.scheduler.transfer import bandwidth, flow_control, window
from gradsum.server.protocol import backlog
from gradsum.worker.network import connection
from gradsum.worker.protocol import sender
from gradsum.worker.protocol.phases import TRANSITIONS
from tests.proto.channels import make_channels

PAGE = (Path(__file__).parents[2] / "docs/internals/wire.md").read_text(encoding="utf-8")

MESSAGES: dict[str, Any] = {
    **control.CONTROL._kinds,
    **peer.PEER._kinds,
    **{
        kind.__name__: kind
        for kind in (
            control.MemberReport,
            control.LongestWait,
            plans.Machine,
            plans.ServerInfo,
            data.Header,
            peer.Envelope,
            Terms,
            Permit,
            Ticket,
            TensorSpec,
            Policy,
        )
    },
}


def rows() -> Iterator[list[str]]:
    """The cells of every row of every table, without backticks."""
    for line in PAGE.splitlines():
        if line.startswith("| ") and line.endswith("|"):
            cells = re.split(r"(?<!\\)\|", line)[1:-1]
            yield [cell.replace("\\|", "|").replace("`", "").strip() for cell in cells]


def documented() -> list[tuple[str, list[tuple[str, str]]]]:
    """Each list item that begins with a bold name, and the `field: type` pairs in it, in order."""
    items = re.findall(r"^- \*\*(\w+)\*\*(.*(?:\n  .*)*)", PAGE, re.MULTILINE)
    return [(name, re.findall(r"`(\w+): ([^`]+)`", text)) for name, text in items]


def type_text(annotation: Any) -> str:
    """A field's annotation as it is written in the source."""
    return str(getattr(annotation, "__forward_arg__", annotation))


def test_every_message_is_listed_once_with_its_fields_and_types() -> None:
    written = {
        name: [(field, type_text(kind.__annotations__[field])) for field in kind._fields]
        for name, kind in MESSAGES.items()
    }
    assert sorted(documented()) == sorted(written.items())


def test_limits_and_dtypes_are_those_of_the_code() -> None:
    table = {cells[0]: cells[1:] for cells in rows() if len(cells) == 3}
    for name in (n for n in vars(limits) if n.startswith("MAX_") and n != "MAX_INT"):
        assert table[name][0] == str(getattr(limits, name)), name
    for name, code in dtypes.CODES.items():
        assert table[name] == [str(code), str(dtypes.SIZES[name])], name
    assert f"protocol version **{limits.PROTOCOL}**" in PAGE


def test_kinds_of_data_frames_are_those_of_the_code() -> None:
    assert ", ".join(f"{name} {number}" for number, name in data.KINDS.items()) in PAGE


def test_the_layout_of_data_frames_is_that_of_the_code() -> None:
    for layout in (HEAD, data.RELEASE):
        assert f"{layout.size} bytes, `{layout.format}`" in PAGE


def test_timers_are_those_of_the_code() -> None:
    table = {cells[0]: cells[1] for cells in rows() if len(cells) == 3}
    timers = {
        "handshake": [connection.HANDSHAKE],
        "reconnect": [connection.RETRY, connection.RETRY_LATEST],
        "progress": [bandwidth.MIN_TIMEOUT, bandwidth.MAX_TIMEOUT, flow_control.PING_GAP],
        "backlog": [backlog.TIMEOUT],
        "grant delay": [flow_control.GRANT_DELAY, flow_control.RELEASE_DELAY],
        "overdue": [window.OVERDUE],
        "release delay": [flow_control.RELEASE_DELAY],
        "stream delay": [flow_control.RELEASE_DELAY, flow_control.STREAM_DELAY],
        "pull": [sender.PULL_FIRST, sender.PULL_LATEST],
    }
    for name, seconds in timers.items():
        assert list(map(float, re.findall(r"([\d.]+) s\b", table[name]))) == seconds, name


def test_the_state_table_is_that_of_the_code() -> None:
    for trigger, (sources, target) in TRANSITIONS.items():
        names = ", ".join(phase.name for phase in sources)
        assert f"| {trigger.name} | {names} | {target.name} |" in PAGE


def examples() -> Iterator[tuple[list[tuple[str, bytes]], list[str]]]:
    """Hex dumps (format, bytes) and the lines of the decoded block that follows them."""
    dumps: list[tuple[str, bytes]] = []
    for info, body in re.findall(r"^```(\S[^\n]*)\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL):
        if info.startswith("hex "):
            dumps.append((info.removeprefix("hex "), undump(body)))
        elif info == "decoded":
            yield dumps, body.splitlines()
            dumps = []


def undump(text: str) -> bytes:
    """The bytes of a dump, whose offsets and readable column must agree with them."""
    whole = b""
    for line in text.splitlines():
        offset, digits, readable = line[:4], line[6:53], line[56:-1]
        row = bytes.fromhex(digits)
        assert int(offset, 16) == len(whole), line
        assert readable == "".join(chr(b) if 32 <= b < 127 else "." for b in row), line
        whole += row
    return whole


def decode(form: str, frame: bytes, body: bytes) -> str:
    match form:
        case "control":
            message = control.CONTROL.decode(frame)
            assert control.CONTROL.encode(message) == frame
            return repr(message)
        case "peer":
            envelope = peer.decode_envelope(frame)
            assert peer.encode_envelope(envelope) == frame
            return repr(envelope)
        case "data":
            worker, server = make_channels()
            (decoded,) = server.decode(0, frame, memoryview(body))
            assert worker.encode(decoded) == (0, frame, body)
            return str(decoded.header)
        case "float32":
            return str(list(struct.unpack(f"<{len(frame) // 4}f", frame)))
        case _:
            raise AssertionError(f"unknown form {form}")


def test_every_hex_dump_decodes_to_what_stands_below_it() -> None:
    found = list(examples())
    assert [[form for form, _ in dumps] for dumps, _ in found] == [
        ["control"],
        ["data", "float32"],
        ["peer"],
    ]
    for dumps, lines in found:
        assert [decode(form, frame, dumps[-1][1]) for form, frame in dumps] == lines
