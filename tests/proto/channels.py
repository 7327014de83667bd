"""Both ends of a Channel, with fixed secrets and one payload in simulated shared memory."""

from gradsum.errors import ProtocolError
from gradsum.proto.channel import Channel
from gradsum.proto.ciphers import AEGIS, AES_GCM, list_ciphers
from gradsum.proto.condensing import find_level
from gradsum.proto.handshake import Permit, Ticket, create_endpoints

CIPHERS = list_ciphers("auto")
PLACE = bytes.fromhex("95cd126715010205")
SHARED = bytes(range(16))


def read_place(place, length):
    if place != PLACE or length > len(SHARED):
        raise ProtocolError("no such memory")
    return memoryview(SHARED)[:length]


def make_permit(connections=1, *, encrypt=False, aegis=False, checksum=False):
    tickets = (Ticket(b"%16d" % n, b"up%30d" % n, b"down%28d" % n) for n in range(connections))
    return Permit(tuple(tickets), AEGIS if aegis else AES_GCM * encrypt, checksum)


def make_channel(permit, *, server, read=None):
    return Channel(0, create_endpoints(permit, accepts=server), read, find_level(True))


def make_channels(connections=1, *, local=False, **options):
    """Return the worker's end and the server's."""
    permit, read = make_permit(connections, **options), read_place if local else None
    return [make_channel(permit, server=server, read=read) for server in (False, True)]


def damage(raw):
    """Yield every truncation, every change of one bit, and an extension."""
    yield from (raw[:length] for length in range(len(raw)))
    for bit in range(8 * len(raw)):
        yield (int.from_bytes(raw, "big") ^ 1 << bit).to_bytes(len(raw), "big")
    yield raw + b"\0"
