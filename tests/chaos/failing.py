"""Runs a program whose process fails at a named point: at the NTH call of a method of the product.

``python -m tests.chaos.failing [--from HOST] [--orders FILE] [ORDER ...] -- PROGRAM ARGUMENTS``,
where the program is ``gradsum`` or a script, and an order POINT:NTH:ACTION: ``sum.sent:3:kill``.
While the program runs, SIGRTMIN makes it read an order from FILE, and in the next line the name of
a link to be made to its pid when the point is reached. Of several processes with one such name only
the first fails. ``--from``: connect from this address, by which the proxy knows the process.
``--machine``: the process takes itself for one on this machine.

Nothing in the product knows of this: methods are replaced when an order comes, and put back.
"""

from __future__ import annotations

import argparse
import ctypes
import functools
import importlib
import os
import runpy
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import zmq


class Point(NamedTuple):
    """A method, and whether the failure comes after it. ``at``: it is reached only then."""

    role: str
    module: str
    method: str
    after: bool = False
    at: str = ""


POINTS: Final = {
    "push": Point("worker", "worker.network.connection", "Connection.send_frame"),
    "push.halfway": Point("worker", "proto.transport.pipes", "Pipe.send"),
    "push.sent": Point("worker", "worker.network.connection", "Connection.send_frame", after=True),
    "stable": Point("worker", "worker.protocol.receiver", "Receiver.mark_stable", after=True),
    "accepted": Point(
        "worker", "proto.transport.dialer", "Dialer.dial_data", after=True, at="handshake"
    ),
    "proved": Point("worker", "proto.handshake", "Endpoint.verify_proof", at="handshake"),
    "sum.used": Point("worker", "worker.protocol.receiver", "Receiver.finish", after=True),
    "plan": Point(
        "worker", "worker.network.coordinator_handler", "CoordinatorHandler._adopt", at="fence"
    ),
    "fence": Point("worker", "worker.protocol.fence", "FenceProgress.next_message", at="fence"),
    "register": Point("worker", "worker.session.requests", "Requests.call", at="new"),
    "broadcast": Point(
        "worker", "worker.protocol.receiver", "Receiver._complete_broadcast", at="root"
    ),
    "leave": Point("worker", "worker.session.lifetime", "Lifetime._leave", at="end"),
    "count": Point("server", "server.protocol.slot", "Slot._count"),
    "counted": Point("server", "server.protocol.slot", "Slot._count", after=True),
    "sum": Point("server", "server.network.workers", "Workers.send_frame"),
    "sum.sent": Point("server", "server.network.workers", "Workers.send_frame", after=True),
    "server.plan": Point("server", "server.protocol.engine", "Engine._adopt", at="fence"),
    "server.planned": Point(
        "server", "server.protocol.engine", "Engine._adopt", after=True, at="fence"
    ),
    "ticket": Point("server", "server.network.workers", "Workers.redeem_ticket", at="handshake"),
    "server.proved": Point("server", "proto.handshake", "Endpoint.verify_proof", at="handshake"),
    "takeover": Point("server", "server.protocol.takeover", "Takeover.record_report", at="loss"),
    "told": Point(
        "coordinator",
        "scheduler.coordinator.changes.rollout",
        "Rollout.send",
        after=True,
        at="fence",
    ),
    "acked": Point(
        "coordinator", "scheduler.coordinator.changes.rollout", "Rollout.ack", at="fence"
    ),
    "registered": Point(
        "coordinator",
        "scheduler.coordinator.changes.registry",
        "Registry.register",
        after=True,
        at="new",
    ),
}


def kill() -> None:
    """No last words."""
    os.kill(os.getpid(), signal.SIGKILL)


def stop() -> None:
    """Until somebody sends SIGCONT."""
    os.kill(os.getpid(), signal.SIGSTOP)


def fail() -> None:
    """A bug."""
    raise RuntimeError("failed as ordered")


def hold() -> None:
    """No thread runs for half a second: as if a library kept the interpreter's lock."""
    ctypes.PyDLL(None).usleep(500_000)


def reset() -> None:
    """All connections of this process break."""
    for name in os.listdir("/proc/self/fd"):
        try:
            with socket.socket(fileno=os.dup(int(name))) as copy:
                if copy.family in (socket.AF_INET, socket.AF_INET6):
                    copy.getpeername()
                    copy.shutdown(socket.SHUT_RDWR)
        except OSError:  # a file, or a socket that listens
            continue


ACTIONS: Final[dict[str, Callable[[], None]]] = {
    "kill": kill,
    "stop": stop,
    "raise": fail,
    "hold": hold,
    "reset": reset,
}


def send_in_halves(pipe: Any, between: Callable[[], None], head: bytes, body: Any) -> bool:
    """Send a message as Pipe.send does, but call a function between its head and its body."""
    pipe._poller.flush()
    pipe._poller.used.add(pipe.socket)
    try:
        pipe.socket.send(head, zmq.NOBLOCK | zmq.SNDMORE)
        between()
        pipe.socket.send(body, zmq.NOBLOCK)
    except zmq.ZMQError:
        return False
    return True


def arm(order: str, reached: Path | None) -> None:
    """Have the method of an order fail at its NTH call, once."""
    name, nth, action = order.split(":")
    point = POINTS[name]
    owner: Any = importlib.import_module(f"gradsum.{point.module}")
    *inside, method = point.method.split(".")
    for part in inside:
        owner = getattr(owner, part)
    real = getattr(owner, method)
    left = int(nth)

    def trip() -> None:
        nonlocal left
        left -= 1
        if left:
            return
        if getattr(owner, method) is method_with_failure:  # otherwise a later order wraps it
            setattr(owner, method, real)
        if reached is not None:
            try:
                reached.symlink_to(str(os.getpid()))  # whole at once, and by one process only
            except FileExistsError:
                return
        ACTIONS[action]()

    @functools.wraps(real)
    def method_with_failure(first: Any, *rest: Any, **more: Any) -> Any:
        if name == "push.halfway":
            # Only the pump can send a body that it has yet to condense and encrypt.
            has_bytes = any(getattr(body, "size", 1) and len(body or b"") for body in rest[1:])
            return send_in_halves(first, trip, *rest) if has_bytes else real(first, *rest)
        if not point.after:
            trip()
        found = real(first, *rest, **more)
        if point.after:
            trip()
        return found

    setattr(owner, method, method_with_failure)


def obey(file: Path) -> None:
    """Arm the order in this file, and confirm that by removing the file."""
    order, reached = file.read_text().splitlines()
    arm(order, Path(reached))
    file.unlink()


def connect_from(host: str) -> None:
    """Bind all of this process's connections to an address of loopback."""
    real = zmq.Socket.connect

    def connect(self: zmq.Socket[Any], address: str) -> Any:
        return real(self, address.replace("tcp://", f"tcp://{host}:0;"))

    zmq.Socket.connect = connect  # type: ignore[method-assign,assignment]


def move_to(machine: str) -> None:
    """Let this process share no memory with those of other machines, and have their relays."""
    segment = importlib.import_module("gradsum.proto.shm.segment")
    here = f"{segment.machine()}:{machine}"
    for name in ("proto.shm.segment", "server.network.process", "worker.session.hello"):
        importlib.import_module(f"gradsum.{name}").machine = lambda: here


def main(words: list[str]) -> None:
    cut = words.index("--")
    parser = argparse.ArgumentParser()
    parser.add_argument("--from", dest="host")
    parser.add_argument("--machine")
    parser.add_argument("--orders", type=Path)
    parser.add_argument("order", nargs="*")
    options = parser.parse_args(words[:cut])
    if options.host:
        connect_from(options.host)
    if options.machine:
        move_to(options.machine)
    for order in options.order:
        arm(order, None)
    if options.orders is not None:
        signal.signal(signal.SIGRTMIN, lambda *_: obey(options.orders))
    sys.argv = words[cut + 1 :]
    if sys.argv[0] == "gradsum":
        sys.exit(importlib.import_module("gradsum.deploy.cli.entry_point").main())
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1:])
