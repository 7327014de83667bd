"""Both ends of a Channel, with fixed secrets and one payload in simulated shared memory."""

from gradsum.errors import ProtocolError
from gradsum.proto.channel import Channel
from gradsum.proto.peer import Accept, Ticket

PLACE = bytes.fromhex("95cd126715010205")
SHARED = bytes(range(16))


def read_place(place, length):
    if place != PLACE or length > len(SHARED):
        raise ProtocolError("no such memory")
    return memoryview(SHARED)[:length]


def make_accept(connections=1, *, encrypt=False, checksum=False, local=False):
    tickets = (Ticket(b"%16d" % n, b"up%30d" % n, b"down%28d" % n) for n in range(connections))
    return Accept(tuple(tickets), encrypt, checksum, local)


def make_channels(connections=1, **options):
    """Return the worker's end and the server's."""
    accept = make_accept(connections, **options)
    return [Channel(0, accept, read_place, server=server) for server in (False, True)]
