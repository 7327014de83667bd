"""Explains why a Gloo backend does not connect. Gloo itself names no machine and no remedy.

Each rank's entry in Gloo's store begins with its host name and its address, each after its length.
If an entry cannot be read, the text lacks that name.
"""

from __future__ import annotations

import logging
import re
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from gradsum.proto.address import Address
from gradsum.system import open_files
from gradsum.system.native_sockets import Endpoint, decode_address, list_unanswered
from gradsum.worker.compat.c10d import Store

LOOK_INTERVAL: Final = 5.0
"""Seconds between looks at the connections being opened. One that is seen twice is reported."""

REMEDY: Final = (
    "on every machine, set GLOO_SOCKET_IFNAME or --bind to a network that all of them share, and "
    "let its firewall admit the ephemeral ports; Gloo cannot cross NAT, so machines behind it need "
    "a tunnel, such as WireGuard"
)
_REMOTE: Final = re.compile(r"(?:remote=|connect |timeout )\[([0-9a-f.:]+)\]:(\d+)")
_LENGTH_BYTES: Final = 8
_MAX_NAMED: Final = 4
_LOG: Final = logging.getLogger("gradsum.worker")


@contextmanager
def explain_failures(store: Store, rank: int, size: int) -> Iterator[None]:
    """Add machines and remedy to the error of a backend that connects through ``store``.

    If packets are dropped, that error takes minutes, so a warning precedes it.
    """
    ended = threading.Event()
    watch = threading.Thread(
        target=_warn_if_unanswered, args=(store, size, ended), name="gradsum-gloo", daemon=True
    )
    with suppress(RuntimeError):  # the interpreter is exiting
        watch.start()
    try:
        yield
    except RuntimeError as error:
        if "Too many open files" in str(error):
            error.add_note(f"  hint: {open_files.allowed()} are allowed; {open_files.REMEDY}")
        elif text := _describe_failure(str(error), store, rank, size):
            error.args = (f"{text}: {REMEDY}. {error}",)  # other machines would not get a note
        raise
    finally:
        ended.set()


def _warn_if_unanswered(store: Store, size: int, ended: threading.Event) -> None:
    before: set[Endpoint] = set()
    while not ended.wait(LOOK_INTERVAL):
        now = list_unanswered()
        for _, host, address in _read_entries(store, size) if now & before else ():
            if address in now & before:
                text = "Gloo on %s gets no answer from %s at %s, and keeps trying: %s"
                _LOG.warning(text, socket.gethostname(), host, Address(*address), REMEDY)
                return
        before = now


def _describe_failure(error: str, store: Store, rank: int, size: int) -> str:
    """Name the ends of the connection that has failed, or return "" for another kind of error."""
    here = socket.gethostname()
    if match := _REMOTE.search(error):
        remote = match[1], int(match[2])
        entries = list(_read_entries(store, size))
        hosts = [host for _, host, address in entries if address == remote]
        hosts += [host for _, host, address in entries if address[0] == remote[0]]
        peer = hosts[0] if hosts else "another machine"
        return f"Gloo on {here} cannot connect to {peer} at {Address(*remote)}"
    if "Connect timeout" not in error:
        return ""
    entries = list(_read_entries(store, size))
    own = next((address for peer, _, address in entries if peer == rank), None)
    if own is None:
        return ""
    machines = {(host, address[0]) for _, host, address in entries} - {(here, own[0])}
    names = [f"{host} ({address})" for host, address in sorted(machines)]
    if len(names) > _MAX_NAMED:
        names[_MAX_NAMED:] = [f"one of {len(names) - _MAX_NAMED} others"]
    others = " or ".join(names) or "another rank"
    return f"Gloo on {here} has waited at {Address(*own)} for a connection from {others}"


def _read_entries(store: Store, size: int) -> Iterator[tuple[int, str, Endpoint]]:
    """Yield the rank, host name and address of each listener. A rank has one for each interface."""
    with suppress(RuntimeError, ValueError, AttributeError):  # the store's host may have left
        for rank in range(size):
            interface = 0
            while store.check([key := f"{interface}/{rank}"]):
                entry = store.get(key)
                end = _LENGTH_BYTES + int.from_bytes(entry[:_LENGTH_BYTES], sys.byteorder)
                host = entry[_LENGTH_BYTES:end].decode()
                yield rank, host, decode_address(entry[end + _LENGTH_BYTES :])
                interface += 1
