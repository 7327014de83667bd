"""ServerConnections against scripted servers: generations, sockets and shared memory."""

import time

import pytest

from gradsum.config import load
from gradsum.proto import data, peer
from gradsum.proto.channel import Channel
from gradsum.proto.control import Welcome
from gradsum.proto.handshake import create_endpoints
from gradsum.proto.plans import ServerInfo
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.listeners import TicketGate
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import DATA_LIMIT, bind_router, new_context
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.worker.network.connection import HANDSHAKE, RETRY, RETRY_LATEST
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import Adopt
from tests.proto.channels import make_permit, read_place
from tests.proto.lender import Lender
from tests.sim.build import plan

SETTINGS = load({}, {})


class Worker:
    """A worker's connections on a manual clock, and one pair of ports for all its servers."""

    def __init__(self):
        self.context, self.poller, self.memory = new_context(), Poller(), SharedMemory(True)
        self.gate, self.now, self.sums = TicketGate(self.context), 100.0, []
        ports = [
            bind_router(self.context, "127.0.0.1", 0, max_message=DATA_LIMIT, tickets=tickets)
            for tickets in (True, False)
        ]
        self.data, self.control = (Pipe(socket, self.poller) for socket, _ in ports)
        self.endpoints = [address.endpoint for _, address in ports]
        self.core = Core(0, bounds=Bounds(), heartbeat=0.5)
        welcome = Welcome("c", 0, 2, 10, b"token0", 0.5, 10.0)
        dialer = Dialer(self.context, self.poller, None, NameLookup())
        self.servers = ServerConnections(
            self.core, welcome, SETTINGS, dialer, self.memory, self.feed
        )

    def feed(self, event, now):
        if isinstance(event, data.Frame):
            self.sums.append(event.payload)
        else:
            self.core.step(event, now)

    def adopt(self, *incarnations):
        """Adopt a plan with these servers; 0 leaves a place empty."""
        epoch = self.core.operations.epoch + 1
        servers = [
            ServerInfo(n, i, *self.endpoints, float(i > 0)) for n, i in enumerate(incarnations)
        ]
        message = plan(epoch=epoch, fence=epoch).message._replace(servers=tuple(servers))
        self.core.step(Adopt(Plan.of(message)), self.now)
        self.servers.turn((), self.now)

    def wait(self, condition):
        deadline = time.monotonic() + 30
        while not (result := condition()):
            assert time.monotonic() < deadline
            self.gate.answer(lambda ticket, host: True)
            self.servers.turn(self.poller.poll(1), self.now)
        return result

    def accept(self):
        """Complete one handshake. Returns the Attach, the server's channel and the data route."""
        ((route, head, _),) = self.wait(self.control.receive)
        accept = peer.Accept(make_permit(), local=True)
        self.control.send(peer.encode_handshake(accept), None, route)
        endpoints = create_endpoints(accept.permit, accepts=True)
        channel = Channel(0, endpoints, read_place)
        ((route, _, _),) = self.wait(self.data.receive)
        self.data.send(endpoints[0].proof, None, route)
        self.wait(lambda: all(each.open for each in self.servers.by_server.values()))
        return peer.decode_envelope(head).records[0], channel, route


@pytest.fixture
def worker():
    worker = Worker()
    yield worker
    worker.servers.close()
    worker.poller.close()
    worker.memory.close()
    worker.context.destroy(0)


def test_e5_a_mapped_sum_survives_its_server_and_is_unmapped_when_nobody_needs_it(worker, request):
    frame = data.Frame(0, data.Header(data.SUM, 1, 0, 0, 1, 0, 5, 0, 5, 2, 2, b""), None)
    lenders = []
    for number, incarnations in enumerate([(1,), (1, 2)]):
        lenders.append(lender := Lender(b"sum %d" % number))
        request.addfinalizer(lambda lender=lender: lender in lenders and lender.kill())
        worker.adopt(*incarnations)
        _, channel, route = worker.accept()
        worker.data.send(*channel.encode(frame, lender.place)[1:], route)
        worker.wait(lambda: len(worker.sums) == len(lenders))
    lost = lenders.pop()
    lost.kill()
    worker.adopt(1)
    assert worker.sums == [b"sum 0", b"sum 1"]
    worker.sums.clear()
    assert (lenders[0].mapped, lost.mapped) == (True, False)


def test_a_server_that_comes_back_by_another_number_sees_a_later_generation(worker):
    """It may still read what the old connection has sent, and must not prefer it to the new one."""
    seen = []
    for place, incarnations in enumerate([(1,), (0, 1)]):
        worker.adopt(*incarnations)
        seen.append(worker.accept()[0].generation)
        worker.servers.by_server[place].reset(worker.now)
        worker.now += RETRY_LATEST
        seen.append(worker.accept()[0].generation)
    assert seen == sorted(set(seen))


def test_a_connection_has_no_transport_before_its_handshake(worker):
    worker.adopt(1)
    assert worker.servers.transports() == {0: "pending"}
    assert worker.servers.describe()["links"] == {}
    worker.accept()
    assert worker.servers.transports() == {0: "shm"}
    assert worker.servers.describe()["links"] == {"0": "shm"}


def test_closed_connections_are_not_polled(worker):
    before = len(worker.poller)
    for incarnations in [(1,), (1, 2)]:
        worker.adopt(*incarnations)
        worker.accept()
    assert len(worker.poller) == before + 4
    worker.servers.close()
    assert len(worker.poller) == before


def test_e9_a_silent_server_is_reported_unless_this_process_was_paused(worker):
    worker.adopt(1)
    worker.accept()
    pause = 2 * SETTINGS.lease
    assert worker.servers.find_silent(worker.now + pause) == {0: pause}
    worker.servers.discount_pause(pause)
    worker.servers.turn((), worker.now + pause)
    assert worker.servers.find_silent(worker.now + pause) == {}
    assert worker.servers.by_server[0].open


def test_e9_a_sum_ends_the_silence_of_its_server(worker):
    """Otherwise two short outages with working steps in between add up to an eviction."""
    worker.adopt(1)
    _, channel, route = worker.accept()
    worker.now += 1.0
    header = data.Header(data.SUM, 1, 0, 0, 1, 0, 5, 0, 5, 2, 2, b"")
    worker.data.send(*channel.encode(data.Frame(0, header, memoryview(b"sum 0")), None)[1:], route)
    worker.wait(lambda: worker.sums)
    assert worker.servers.find_silent(worker.now + SETTINGS.lease) == {0: SETTINGS.lease}


def test_e9_only_timeouts_extend_the_handshake_and_they_add_no_backoff(worker):
    """Otherwise one stuck handshake after a burst of resets takes most of a lease."""
    worker.adopt(1)
    worker.accept()
    connection, waits = worker.servers.by_server[0], []
    for _ in range(8):
        connection.reset(worker.now)
    for _ in range(3):
        now = connection.due
        connection.expire(now)
        waits.append(connection.due - now)
    assert waits == pytest.approx([HANDSHAKE, RETRY, 1.5 * HANDSHAKE])
