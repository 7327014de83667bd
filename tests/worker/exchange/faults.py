"""Resets and damages the loopback connections of a test's own mailboxes."""

import ctypes
import socket
import struct
from contextlib import ExitStack, contextmanager, suppress

import psutil

from gradsum.proto.transport.descriptors import borrow_socket
from gradsum.proto.transport.pipes import Pipe

ATTACH_FILTER, DETACH_FILTER = 26, 27  # options of a socket
HOST = "127.0.0.1"
HASTY = {"lease": 0.4, "suspect": 0.2, "heartbeat": 0.05}


def receive(peers, rank, channel="x"):
    return peers.receive(rank, channel, "x", is_concurrent=True)


def reset_accepted(mailbox, rank=None, lane=None):
    """Reset the proven connections that a mailbox has accepted, and return how many."""
    guard, count = mailbox.port.listeners.guard, 0
    with mailbox.port._lock:
        for link, connections in guard._trusted.items():
            if rank not in (None, link.rank) or lane not in (None, link.lane):
                continue
            for ends, descriptor in connections.items():
                with suppress(OSError), guard._duplicate(descriptor) as connection:
                    if (connection.getsockname(), connection.getpeername()) == ends:
                        # Connecting to AF_UNSPEC sends RST, and discards the data of both ends.
                        address = socket.AF_UNSPEC.to_bytes(16, "little")
                        count += ctypes.CDLL(None).connect(connection.fileno(), address, 16) == 0
    return count


@contextmanager
def deafen_dialers(mailbox):
    """Let this process's connections to a mailbox drop the packets that they get."""
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF: return 0
    program = struct.pack("HP", 1, ctypes.addressof(drop_all))
    with ExitStack() as stack:
        for each in psutil.Process().net_connections():
            if tuple(each.raddr) == tuple(mailbox.address):
                connection = stack.enter_context(stack.enter_context(borrow_socket(each.fd)).dup())
                # A delayed acknowledgment would later get a second reset as its answer.
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
                connection.setsockopt(socket.SOL_SOCKET, ATTACH_FILTER, program)
                stack.callback(connection.setsockopt, socket.SOL_SOCKET, DETACH_FILTER, 0)
        yield


def refuse_tickets(mailbox):
    """Let a mailbox admit no further connection, and return a function that undoes this."""
    mailbox.port._redeem_ticket = lambda ticket, host: False
    return lambda: delattr(mailbox.port, "_redeem_ticket")


def damage_bodies(monkeypatch, is_hit):
    """Reverse the body of each message that is sent while ``is_hit(pipe)`` is true."""
    send = Pipe.send

    def send_damaged(pipe, head, body=None, route=b""):
        if body and is_hit(pipe):
            pipe._poller.flush()  # which encrypts a large body
            body = memoryview(bytes(body)[::-1])
        return send(pipe, head, body, route)

    monkeypatch.setattr(Pipe, "send", send_damaged)
