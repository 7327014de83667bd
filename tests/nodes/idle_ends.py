"""Idle connections of each kind that has keepalive. A test drives both ends through files.

Arguments: "near" or "far", and the addresses of both. Only the near end probes. It sends on each
connection once the file "send" exists, and prints the names of those that echo. After the file
"talk", the far end sends on a further connection, which has no keepalive.
"""

import socket
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from gradsum.proto.transport import sockets
from gradsum.system import native_sockets

PORTS = {"gloo": 5000, "store": 5001, "client": 5002, "exchange": 5003, "server": 5004}
LIMIT = 1800


def wait_for(name):
    deadline = time.monotonic() + LIMIT
    while not Path(name).exists():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def echo(end):
    with suppress(OSError):
        end.send(end.recv(1) if isinstance(end, socket.socket) else end.recv())


def run_far(context, near, far):
    listener = socket.create_server((far, PORTS["client"]))
    Path("listening").touch()
    ends = [listener.accept()[0]]
    ends += [socket.create_connection((near, PORTS[name])) for name in ("gloo", "store")]
    for name in "exchange", "server":
        address = sockets.Address(near, PORTS[name])
        ends.append(sockets.connect_dealer(context, address, max_message=1000, heartbeat=0))
        ends[-1].send(b"")
    for end in ends:
        threading.Thread(target=echo, args=(end,)).start()
    plain, _ = listener.accept()
    wait_for("talk")
    plain.sendall(b"x")
    time.sleep(LIMIT)


def ask_stream(name, stream):
    stream.sendall(b"x")
    assert stream.recv(1) == b"x"
    sys.stdout.write(f"{name}\n")


def ask_router(name, router, peer):
    router.send_multipart([peer, b"x"])
    assert router.recv_multipart() == [peer, b"x"]
    sys.stdout.write(f"{name}\n")


def run_near(context, near, far):
    gloo = socket.create_server((near, PORTS["gloo"]))
    gloo.set_inheritable(True)
    native_sockets.keep_gloo_alive()
    store = socket.create_server(("", PORTS["store"]), family=socket.AF_INET6, dualstack_ipv6=True)
    native_sockets.keep_store_alive(PORTS["store"])
    options = {"max_message": 1000, "insecure": True, "heartbeat": 2}
    exchange, _ = sockets.bind_router(
        context, near, PORTS["exchange"], outlasts_outages=True, **options
    )
    server, _ = sockets.bind_router(context, near, PORTS["server"], **options)
    wait_for("listening")
    client = socket.create_connection((far, PORTS["client"]))
    native_sockets.keep_store_clients_alive(PORTS["client"])
    _plain = socket.create_connection((far, PORTS["client"]))
    calls = [
        (ask_stream, "client", client),
        (ask_stream, "gloo", gloo.accept()[0]),
        (ask_stream, "store", store.accept()[0]),
        (ask_router, "exchange", exchange, exchange.recv_multipart()[0]),
        (ask_router, "server", server, server.recv_multipart()[0]),
    ]
    Path("ready").touch()
    wait_for("send")
    for ask, *arguments in calls:
        threading.Thread(target=ask, args=arguments).start()
    time.sleep(LIMIT)


if __name__ == "__main__":
    run = run_near if sys.argv[1] == "near" else run_far
    run(sockets.new_context(), *sys.argv[2:])
