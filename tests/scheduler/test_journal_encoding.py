"""The journal's bytes: cut anywhere they end with the last complete record; damage is refused."""

from __future__ import annotations

from typing import Any, NamedTuple

import pytest

from gradsum.errors import ConfigError
from gradsum.proto.control import Gather, Joined, WindowReport
from gradsum.proto.plans import Fence
from gradsum.scheduler.coordinator.journal.encoding import HEAD, MARK, frame, read
from gradsum.scheduler.coordinator.members.durable_state import DurableState, Highest, Service

from .driver import spec
from .journal_driver import JournalDriver, running


def lived() -> JournalDriver:
    """A job of which the journal has records of every kind."""
    driver = running(workers=2, servers=2)
    for peer in driver.worker_peers:
        driver.register(peer, 1, spec("a", 2, pack="g"), spec("b", 2, pack="g"), group="g")
        driver.send(peer, WindowReport("g", {0: 1, 1: 1}, (1, 0)))
        driver.send(peer, Gather(2, "barrier", 1, b"\x00" + MARK))
    driver.send(b"w1", Joined(3))
    return driver


def state_of(records: Any) -> DurableState:
    durable = DurableState()
    for record in records:
        durable.apply(record)
    return durable


def borders(data: bytes) -> dict[int, DurableState]:
    """Where each frame ends, and the durable state up to there."""
    found, at = {len(HEAD): DurableState()}, len(HEAD)
    while at < len(data):
        length = int.from_bytes(data[at + len(MARK) : at + len(MARK) + 4], "big")
        at += len(MARK) + 8 + length
        found[at] = state_of(read(data[:at]).records)
    return found


def test_cut_at_every_byte_it_gives_the_last_complete_record() -> None:
    data = lived().disk
    whole = borders(data)
    assert len(whole) >= 10
    assert len({repr(durable) for durable in whole.values()}) == len(whole), "each says something"
    for size in range(len(data) + 1):
        found = read(data[:size])
        end = max((at for at in whole if at <= size), default=0)
        assert found.end == end
        assert state_of(found.records) == whole.get(end, DurableState())


def test_a_tail_of_other_bytes_is_cut_too() -> None:
    """After a crash of the machine the file's length may have been written before its bytes."""
    data = frame([Fence(1, 1, 1)])
    found = read(HEAD + data + bytes(500))
    assert (found.records, found.end) == ((Fence(1, 1, 1),), len(HEAD + data))


def test_damage_in_the_middle_is_refused_with_its_place() -> None:
    data = lived().disk
    last = sorted(borders(data))[-2]
    for at in range(len(HEAD), last, 3):
        broken = data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :]
        with pytest.raises(ConfigError, match="damaged between bytes"):
            read(broken)


@pytest.mark.parametrize("data", [b"#!/bin/sh\n", b"gradsum journal 2\n", b"\x00" * 100])
def test_another_file_is_not_taken_for_a_journal(data: bytes) -> None:
    with pytest.raises(ConfigError, match="not a journal of this gradsum release"):
        read(data)


class Later(NamedTuple):
    """A record that this release does not know."""

    number: int


def test_a_record_of_another_release_is_refused_with_its_place() -> None:
    with pytest.raises(ConfigError, match="at byte 18 is invalid: .* kind 'Later'"):
        read(HEAD + frame([Later(1)]))


def test_a_compacted_journal_gives_the_same_state() -> None:
    durable = lived().durable
    durable.apply(Service("c0ffee", 2, 2, "pid 1"))
    again = state_of(read(HEAD + frame(durable.records())).records)
    assert again == durable
    assert list(again.seats) == list(durable.seats), "the order of joining"
    assert durable.highest == Highest(4, 1, 1)
