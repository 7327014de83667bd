"""The private Gloo and NCCL backends of an exchange, which are created on first use."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import PeerLost
from gradsum.worker.compat.c10d import PrefixStore, create_gloo_options
from gradsum.worker.exchange import gloo, nccl
from gradsum.worker.exchange.peers import CHECK_INTERVAL, Peers
from gradsum.worker.exchange.store import PeerStore
from gradsum.worker.exchange.unprotected import warn_unprotected

_INTERVAL: Final = timedelta(seconds=CHECK_INTERVAL)
_GRACE: Final = timedelta(minutes=1)
"""NCCL's watchdog ends the process, so it must fire well after gradsum has named a stalled rank."""


class _Key(NamedTuple):
    ranks: tuple[int, ...]
    gpus: tuple[str, ...]
    channel: str


class Backends:
    """Runs collectives that all members are known to have reached with matching arguments.

    Gloo listens on ``host``.
    """

    def __init__(self, peers: Peers, host: str) -> None:
        self._peers = peers
        self._host = host
        self._stores: list[PeerStore] = []
        self._open: dict[_Key, tuple[Any, torch.device]] = {}

    def run(
        self,
        ranks: tuple[int, ...],
        gpus: tuple[str, ...],
        device: torch.device,
        what: str,
        launch: Callable[[Any], Any],
        channel: str = "",
    ) -> None:
        """Call ``launch(backend)`` and wait for its work; with NCCL, only the stream waits.

        ``gpus`` identifies the GPU of each rank, and is empty for Gloo. A process group names its
        ``channel``, which gets a backend of its own within the machine.
        """
        peers, key = self._peers, _Key(ranks, gpus, channel)
        try:
            opened = self._open.get(key)
            if opened is None:
                opened = self._open[key] = self._connect(key, device, what), device
            work = launch(opened[0])
            while not gpus and not work.is_completed():
                try:
                    work.wait(_INTERVAL)
                except RuntimeError:
                    peers.check(what, ranks)
            work.wait()
        except (RuntimeError, TimeoutError) as error:
            # The backend names no rank. If one has died, the coordinator does within a lease.
            deadline = time.monotonic() + peers.session.settings.lease
            while time.monotonic() < deadline:
                peers.check(what, ranks)
                time.sleep(CHECK_INTERVAL)
            text = f"{what} failed among ranks {list(ranks)}: {error}"
            peers.fail(PeerLost(text, hint="check the network between these workers"))

    def _connect(self, key: _Key, device: torch.device, what: str) -> Any:
        """Create a Gloo or NCCL backend on another thread, so that the wait can be aborted."""
        deadline = time.monotonic() + self._peers.session.settings.stall_timeout

        def check() -> None:
            self._peers.check(what, key.ranks)
            if time.monotonic() > deadline:
                raise TimeoutError("timed out while connecting")

        return gloo.connect_in_background(lambda: self._create(key, device), check)

    def _create(self, key: _Key, device: torch.device) -> Any:
        ranks, gpus, channel = key
        rank, settings = self._peers.rank, self._peers.session.settings
        timeout = timedelta(seconds=settings.stall_timeout)
        self._stores.append(shared := PeerStore(self._peers, ranks))
        store = PrefixStore(f"{ranks} {gpus}{channel}", shared)
        if gpus and not channel:
            warn_unprotected(
                self._peers.session, ranks, "the GPU collectives of split models use NCCL"
            )
        if gpus:
            return nccl.connect(store, ranks.index(rank), len(ranks), device, 2 * timeout + _GRACE)
        options = create_gloo_options(self._host, timeout)
        return gloo.connect(store, ranks.index(rank), len(ranks), options)

    def abort(self, lost: set[int] | None = None) -> None:
        """Abort this process's Gloo and NCCL backends: all, or those with a ``lost`` rank."""
        for key, (backend, device) in list(self._open.items()):
            ranks, gpus, _ = key
            if lost is not None and lost.isdisjoint(ranks):
                continue
            if gpus:
                with contextlib.suppress(PeerLost):  # aborted kernels leave invalid results
                    if lost:
                        self._peers.check("NCCL", ranks)
                nccl.abort(backend, device)
            else:  # Gloo has no abort, but a receive that times out closes all connections
                for index in set(range(len(ranks))) - {backend.rank()}:
                    with contextlib.suppress(RuntimeError):
                        never = backend.recv([torch.empty(1, device="cpu")], index, 0)
                        never.wait(timedelta(milliseconds=1))
            self._open.pop(key, None)

    def close(self, channel: str | None = None) -> None:
        """Shut down this process's Gloo and NCCL backends: all, or those of a channel."""
        for key, (backend, device) in list(self._open.items()):
            if channel in (None, key.channel):
                if key.gpus and key.channel:  # within the machine, and its calls have ended
                    nccl.release(backend, device)
                elif key.gpus:
                    nccl.shut_down(backend, device)
                self._open.pop(key, None)
