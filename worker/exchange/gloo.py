"""Creates Gloo backends. Each connection between two ranks takes an open file on both."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.system import open_files
from gradsum.system.native_sockets import keep_gloo_alive
from gradsum.worker.compat.c10d import (
    HashStore,
    Store,
    create_lazy_gloo_options,
    set_default_timeout,
)
from gradsum.worker.exchange.gloo_errors import explain_failures
from gradsum.worker.exchange.peers import CHECK_INTERVAL

MOST_EAGER: Final = 16
"""The most ranks that are connected at once although NCCL serves their GPUs."""

_OWN_FILES: Final = 4  # of a backend, besides its connections
_FALSE: Final = ("0", "n", "no", "f", "false")  # as torch reads its variables
_UNUSED_TAGS: Final = range(0x7FFF_6500, 0x7FFF_6508)  # a tag also selects one of Gloo's interfaces
_LOG: Final = logging.getLogger("gradsum.worker")


def connect(store: Store, rank: int, size: int, options: Any) -> Any:
    """Return a Gloo backend once all ranks have connected. ``options`` may be just a timeout.

    Gloo returns earlier. A rank that then freed the backend, or the store that it hosts, would make
    the connection of a slower rank fail.
    """
    needed = open_files.make_room(size - 1 + _OWN_FILES)
    if needed > open_files.allowed():  # Gloo may abort the process
        text = "connecting a group of %d ranks needs %d open files, and %d are allowed; %s"
        _LOG.warning(text, size, needed, open_files.allowed(), open_files.REMEDY)
    with explain_failures(store, rank, size):
        backend: Any = dist.ProcessGroupGloo(store, rank, size, options)
        keep_gloo_alive()
        backend.barrier().wait()  # with TORCH_GLOO_LAZY_INIT=1, only this connects
    return backend


def connect_lazily(store: Store, rank: int, size: int, timeout: timedelta) -> Any:
    """Return a Gloo backend that connects two ranks at their first message. All ranks call it.

    Return None on all ranks if the group is small, or if any rank's torch cannot do this or has
    ``TORCH_GLOO_LAZY_INIT=0``.

    Gloo would look up a peer's address at that message, when the store's host may have left. So it
    gets a private store with all addresses. The barrier at the end connects at most 2 log2(size)
    peers, and reveals a wrong interface at the start.
    """
    if size <= MOST_EAGER:
        return None
    open_files.make_room(size - 1 + _OWN_FILES)
    interfaces = [name for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name]
    contexts = range(len(interfaces) or 1)
    private = HashStore()
    backend: Any = None
    with explain_failures(private, rank, size):
        if os.environ.get("TORCH_GLOO_LAZY_INIT", "").lower() not in _FALSE:
            if (options := create_lazy_gloo_options(interfaces, timeout)) is not None:
                backend = dist.ProcessGroupGloo(private, rank, size, options)
                keep_gloo_alive()
        own = [f"{context}/{rank}" for context in contexts]  # the keys that Gloo has set
        is_lazy = backend is not None and private.check(own)
        line = " ".join(private.get(key).hex() for key in own) if is_lazy else "-"
        lines = _gather(store, rank, size, line, timeout)
        if backend is None or "-" in lines:
            return None
        for peer, addresses in enumerate(lines):
            for context, address in enumerate(addresses.split()):
                private.set(f"{context}/{peer}", bytes.fromhex(address))  # type: ignore[arg-type]
        backend.barrier().wait()
    return backend


def disconnect(backend_or_group: Any) -> None:
    """Close Gloo's connections, so that its running and later calls raise.

    Gloo has no abort, but a receive that times out closes all connections of its interface. A
    backend that connects on demand may block here until its own timeout.
    """
    peers = set(range(backend_or_group.size())) - {backend_or_group.rank()}
    for peer in peers:
        for tag in _UNUSED_TAGS:
            with suppress(RuntimeError):
                work = backend_or_group.recv([torch.empty(1, device="cpu")], peer, tag)
                work.wait(timedelta(milliseconds=1))


def set_timeout(backend: Any, seconds: float) -> None:
    """Change the timeout of a backend's later collectives."""
    set_default_timeout(backend, timedelta(seconds=seconds))


def _gather(store: Store, rank: int, size: int, line: str, timeout: timedelta) -> list[str]:
    """Return the line of each rank."""
    keys = [f"gloo addresses/{peer}" for peer in range(size)]
    store.set(keys[rank], line)
    store.wait(keys, timeout)
    return [value.decode() for value in store.multi_get(keys)]


def connect_in_background(create: Callable[[], Any], check: Callable[[], None]) -> Any:
    """Return the backend that ``create`` connects on another thread.

    A connection cannot be interrupted, so ``check`` is called meanwhile, and ends the wait if it
    raises.
    """
    created: Future[Any] = Future()

    def run() -> None:
        try:
            created.set_result(create())
        except BaseException as error:  # also the SystemExit of a job that has ended
            created.set_exception(error)

    threading.Thread(target=run, name="gradsum-connect", daemon=True).start()
    while not wait([created], CHECK_INTERVAL).done:
        check()
    if created.exception() is not None:
        # A peer exits when the job fails, which can close the store before the next check.
        check()
    return created.result()
