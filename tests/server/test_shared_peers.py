"""Memory of workers that are gone: readable as long as a round needs it, no longer."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.server.protocol.events import Adopt
from tests.proto.lender import Lender
from tests.sim.build import OneServer, array, plan, values


class Host:
    """The peers of a server, and the processes that these have been."""

    def __init__(self) -> None:
        self.memory = SharedMemory(True)
        self.lenders: list[Lender] = []

    def greet(self, rank: int, *payload: float) -> Lender:
        """A new process is this rank."""
        self.lenders.append(lender := Lender(bytes(array(*payload))))
        assert self.memory.accept(rank, lender.home, lender.probe) is not None
        assert lender.mapped
        return lender


@pytest.fixture
def host() -> Iterator[Host]:
    one = Host()
    yield one
    for lender in one.lenders:
        lender.kill()
    one.memory.close()


def test_e3_what_a_lost_rank_has_pushed_is_summed_and_then_unmapped(host: Host) -> None:
    server = OneServer(workers=3)
    lender = host.greet(2, 16, 32, 48, 64)
    server.push(2, 1, host.memory.read(2, lender.place, 16))
    lender.kill()
    server.step(Adopt(plan(2, epoch=2), 0))
    host.memory.forget(2)
    assert lender.mapped, "the payload waits for its turn"
    server.push(0, 1, array(1, 2, 3, 4))
    server.push(1, 1, array(4, 8, 12, 16))
    assert not lender.mapped, "it was added"
    assert [values(one.payload) for one in server.sums] == [[21.0, 42.0, 63.0, 84.0]] * 2


def test_a_rank_that_comes_back_as_another_process_leaves_no_memory_behind(host: Host) -> None:
    stays, first = host.greet(0, 1), host.greet(1, 2)
    assert values(host.memory.read(1, first.place, 4)) == [2.0]
    first.kill()
    second = host.greet(1, 3)
    assert (stays.mapped, first.mapped, second.mapped) == (True, False, True)
    with pytest.raises(ProtocolError):
        host.memory.read(1, first.place, 4)
    assert values(host.memory.read(1, second.place, 4)) == [3.0]
    for rank in (0, 1):
        host.memory.forget(rank)
    assert not (stays.mapped or second.mapped)
