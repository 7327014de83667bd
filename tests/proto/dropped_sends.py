"""Sends messages that the host's own send queue drops. Runs in a network namespace of its own.

TCP's timers are set beyond the deadline, so that only a retry can deliver them.
"""

import json
import os
import socket
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from benchmarks.harness.commands import run
from gradsum.proto import kernels
from gradsum.proto.handshake import create_endpoints, issue_permit, read_terms
from gradsum.proto.transport import sockets
from gradsum.proto.transport.acceptor import Acceptor
from gradsum.proto.transport.dialer import DataConnections
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.pump import create_poller
from gradsum.settings.table import Settings

SERVER, WORKER = "10.213.1.1", "10.213.1.2"
BODY = bytes(range(256)) * 16


def wait_for(condition):
    deadline = time.monotonic() + 30
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.002)
    return found


def count_threads():
    names = [path.read_text() for path in Path("/proc/self/task").glob("*/comm")]
    return names.count("gradsum-retries\n")


def receive(poller, pipe):
    return wait_for(lambda: pipe.socket in poller.poll(10) and pipe.receive())[0]


def connect(poller, host):
    """Return both ends of a proven data connection, and its route."""
    context, limit = sockets.new_context(), {"max_message": sockets.DATA_LIMIT, "heartbeat": 0}
    router, address = sockets.bind_router(context, host, 0, insecure=True, **limit)
    server = Pipe(router, poller, frames=True)
    worker = Pipe(sockets.connect_dealer(context, address, **limit), poller, address, frames=True)
    terms = read_terms(Settings())
    permit = issue_permit(terms, terms, 1)
    acceptor, endpoints = Acceptor(server, None), create_endpoints(permit, accepts=True)
    acceptor.admit(0, endpoints)
    acceptor.redeem_ticket(endpoints[0].ticket)
    dialed = DataConnections(SimpleNamespace(poller=poller, dial_data=lambda *_: worker), "server")
    dialed.open(address, permit, terms)
    route, proof, _ = receive(poller, server)
    assert acceptor.bind(route, proof, None)
    assert dialed.verify_proof(0, receive(poller, worker)[1])
    return worker, server, route


def limit_queue(nbytes, action="change"):
    """While a queue is added or deleted, Linux loses packets without telling TCP."""
    run(*f"tc qdisc {action} dev lo root handle 1: bfifo limit {nbytes}".split())


def count_drops():
    return json.loads(run(*"tc -j -s qdisc show dev lo".split()))[0]["drops"]


def check_retries(poller):
    worker, server, route = connect(poller, SERVER)
    assert count_threads() == 1
    for sender, receiver, to in (worker, server, b""), (server, worker, route):
        time.sleep(0.2)  # the thread falls asleep
        limit_queue(1000)  # acknowledgments still pass
        before = count_drops()
        assert sender.send(b"head", memoryview(BODY), to)
        wait_for(lambda before=before: count_drops() > before)
        limit_queue(1 << 30)
        assert receive(poller, receiver)[1:] == (b"head", BODY)


def reuse_descriptor():
    """Return a socket with unsent bytes that has taken over a watched descriptor, and its peer."""
    listener, watched = socket.create_server(("127.0.0.1", 0)), socket.socket()
    other = socket.create_connection(listener.getsockname())
    other.send(bytes(16 << 20), socket.MSG_DONTWAIT)
    assert kernels.native.retry_sends(watched.fileno())
    time.sleep(0.2)
    os.dup2(other.fileno(), watched.fileno())
    return watched, listener


def main():
    limit_queue(1 << 30, "add")
    for host in (SERVER, WORKER):
        run("ip", "addr", "add", host, "dev", "lo")
    for host in (SERVER, WORKER):
        route = f"local {host} dev lo table local src {WORKER} rto_min 100s quickack 1"
        run("ip", "route", "replace", *route.split())
    pollers = create_poller(), Poller()
    _loopback = connect(pollers[0], "127.0.0.1")
    assert count_threads() == 0
    stranger, _listener = reuse_descriptor()
    check_retries(pollers[0])
    assert not stranger.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    if not (child := os.fork()):
        check_retries(pollers[1])
        os._exit(0)
    os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


if __name__ == "__main__":
    sys.excepthook = lambda *error: (sys.__excepthook__(*error), os._exit(1))  # sockets are open
    main()
