"""The private Gloo and NCCL backends of an exchange, which are created on first use."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import torch

from gradsum.errors import PeerLost
from gradsum.worker.compat.c10d import PrefixStore
from gradsum.worker.exchange.communicator import Communicator
from gradsum.worker.exchange.peers import CHECK_INTERVAL, Peers
from gradsum.worker.exchange.store import PeerStore
from gradsum.worker.polling import poll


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
        self._stores: dict[tuple[int, ...], PeerStore] = {}
        self._open: dict[_Key, Communicator] = {}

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
        self.start(ranks, gpus, device, what, launch, channel)()

    def start(
        self,
        ranks: tuple[int, ...],
        gpus: tuple[str, ...],
        device: torch.device,
        what: str,
        launch: Callable[[Any], Any],
        channel: str = "",
    ) -> Callable[[], None]:
        """Like ``run``, but return the function that waits."""
        key = _Key(ranks, gpus, channel)
        check = partial(self._peers.check, what, ranks, channel)
        with self._explain_errors(ranks, what, check):
            communicator = self._open.get(key)
            if communicator is None:
                communicator = self._connect(key, device, check)
                self._open[key] = communicator
            work = communicator.launch(launch)

        def wait() -> None:
            with self._explain_errors(ranks, what, check):
                communicator.wait(work, check)

        return wait

    @contextlib.contextmanager
    def _explain_errors(
        self, ranks: tuple[int, ...], what: str, check: Callable[[], None]
    ) -> Iterator[None]:
        peers = self._peers
        try:
            yield
        except (RuntimeError, TimeoutError) as error:
            # The backend names no rank. If one has died, the coordinator does within a lease.
            for _ in poll(peers.session.settings.lease, CHECK_INTERVAL):
                check()
            text = f"{what} failed among ranks {list(ranks)}: {error}"
            peers.fail(PeerLost(text, hint="check the network between these workers"))

    def _connect(self, key: _Key, device: torch.device, check: Callable[[], None]) -> Communicator:
        ranks, gpus, channel = key
        peers = self._peers
        store = PrefixStore(f"{ranks} {gpus}{channel}", self.open_store(ranks))
        timeout = peers.session.settings.stall_timeout
        gpu = device if gpus else None
        communicator = Communicator(ranks, peers.rank, gpu, peers.announce_failure)
        communicator.connect(store, timeout, check, host=self._host, connect_timeout=timeout)
        return communicator

    def open_store(self, ranks: tuple[int, ...]) -> PeerStore:
        """Return a store that ``ranks`` share. Its users must give their keys a prefix."""
        if ranks not in self._stores:
            self._stores[ranks] = PeerStore(self._peers, ranks)
        return self._stores[ranks]

    def abort(self, lost: set[int] | None = None) -> None:
        """Abort this process's Gloo and NCCL backends: all, or those with a ``lost`` rank."""
        for key, communicator in list(self._open.items()):
            if lost is not None and lost.isdisjoint(key.ranks):
                continue
            if key.gpus and lost:
                with contextlib.suppress(PeerLost):  # aborted kernels leave invalid results
                    self._peers.check("NCCL", key.ranks)
            communicator.abort()
            self._open.pop(key, None)

    def start_abort(self, channel: str) -> None:
        """Abort the kernels of a channel's NCCL in the background."""
        for key, communicator in list(self._open.items()):
            if key.gpus and key.channel == channel:
                communicator.start_abort()

    def close(self, channel: str | None = None) -> None:
        """Shut down this process's Gloo and NCCL backends: all, or those of a channel."""
        for key, communicator in list(self._open.items()):
            if channel in (None, key.channel):
                # A channel's communicator stays within the machine, and its calls have ended.
                communicator.close(may_be_sending=not key.channel)
                self._open.pop(key, None)
