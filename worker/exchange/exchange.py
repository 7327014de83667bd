"""Connects the workers of a job to each other, and owns these connections."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Collection, Iterable, Iterator

from gradsum.errors import GradsumError, ProtocolError, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.exchange.backends import Backends
from gradsum.worker.exchange.group import Group
from gradsum.worker.exchange.network import choose_exchange_network
from gradsum.worker.exchange.peers import CHECK_INTERVAL, Peers
from gradsum.worker.exchange.places import gather_placement
from gradsum.worker.features.components import Resource
from gradsum.worker.interfaces import Session


def open_exchange(client: Client, partners: Collection[int] | None = None) -> Exchange:
    """Return the client's exchange.

    All ranks must make the first call, and the first one after the job's membership has changed.
    If they name ``partners`` there, each pair on both sides, other pairs connect on first use.
    """
    session = client.session
    exchange = client.features.find(Exchange)
    if exchange is not None:
        if not exchange.is_outdated():
            return exchange
        exchange.close()
    return client.features.keep(Exchange(session, partners))


class Exchange(Resource):
    """The connections between the workers of a job. Create it with ``open_exchange``.

    One thread at a time may use the exchange and its groups. A failed call fails the job.

    Attributes:
        ranks: The ranks of the job when the exchange was opened.
        labels: Descriptions of ranks for error messages, such as "stage 1 of pipeline 0".
    """

    def __init__(self, session: Session, partners: Collection[int] | None = None) -> None:
        self.ranks = session.ranks
        self.labels: dict[int, str] = {}
        self._session = session
        self._fence = session.roster.fence
        self._outdated = False
        self._pid = os.getpid()
        self._groups: dict[tuple[tuple[int, ...], str], Group] = {}
        self._closed = threading.Event()
        self._links: tuple[Peers, Backends] | None = None
        if len(self.ranks) == 1:
            return
        reachability = choose_exchange_network(session)
        peers = Peers(session, reachability, self.labels)
        self._links = peers, Backends(peers, reachability.host)
        self._monitor = threading.Thread(
            target=self._watch, args=self._links, name="gradsum-exchange", daemon=True
        )
        self._monitor.start()
        try:
            self._placement = gather_placement(session)
            peers.connect(partners)
        except BaseException:
            self.abort()
            raise

    @property
    def links(self) -> tuple[Peers, Backends]:
        """The messages and private backends, for callers that keep their own order of calls."""
        if self._links is None:
            raise UsageError("a job of one worker has no connections", hint="start several")
        return self._links

    def _watch(self, peers: Peers, backends: Backends) -> None:
        """Run the monitor. If it fails, fail the job, since other ranks wait for its answers."""
        try:
            self._serve(peers, backends)
        except Exception as error:
            logging.getLogger("gradsum.worker").exception("the exchange thread has failed")
            self._session.fail(ProtocolError(f"gradsum's exchange thread has failed: {error!r}"))
            backends.abort()

    def _serve(self, peers: Peers, backends: Backends) -> None:
        """Serve the port and answer other ranks, and interrupt collectives if the job fails."""
        has_failed = False
        while not self._closed.is_set():
            peers.mailbox.port.guard(CHECK_INTERVAL)
            if has_failed or self._closed.is_set():
                continue
            try:
                self.is_outdated()  # the roster only shows who joined at the last fence
                peers.poll()
                backends.abort(peers.lost)
            except GradsumError, SystemExit:
                has_failed = True
                backends.abort()

    def is_outdated(self) -> bool:
        """Return whether ranks have joined or left an elastic job since the exchange was opened."""
        session = self._session
        if session.elastic:
            fence, _, joined = session.roster
            if session.ranks != self.ranks or (joined and fence != self._fence):
                self._outdated = True
        return self._outdated

    def group(self, ranks: Iterable[int] | None = None, name: str = "") -> Group:
        """Return a group that includes this rank, without communicating.

        Args:
            ranks: The members, in the same order on each of them. Defaults to all ranks.
            name: Distinguishes groups with the same members.
        """
        members, rank = self.ranks if ranks is None else tuple(ranks), self._session.rank
        if (members, name) not in self._groups:
            if rank not in members or len(set(members) & set(self.ranks)) != len(members):
                raise UsageError(
                    f"rank {rank} cannot create a group of ranks {list(members)}",
                    hint=f"list distinct ranks out of {list(self.ranks)}, including this one",
                )
            links = None if self._links is None else (*self._links, self._placement)
            self._groups[members, name] = Group(members, rank, name, links)
        return self._groups[members, name]

    @contextlib.contextmanager
    def report_errors(self) -> Iterator[None]:
        """Fail the job if the body raises an exception, even if the caller catches it."""
        try:
            yield
        except Exception as error:
            if self._links is not None:
                self._links[0].report(error)
            raise

    def close(self) -> None:
        """Deliver pending messages and close all connections."""
        self._close(graceful=True)

    def abort(self) -> None:
        """Interrupt running collectives and close all connections."""
        self._close(graceful=False)

    def _close(self, *, graceful: bool) -> None:
        if self._links is None or self._closed.is_set() or os.getpid() != self._pid:
            return
        peers, backends = self._links
        if graceful and peers.failure is None:
            peers.flush()
            if peers.failure is None:
                backends.close()
        self._closed.set()
        if self._monitor.is_alive():
            peers.mailbox.port.interrupt()
            self._monitor.join(self._session.settings.shutdown_timeout)
        backends.abort()
        backends.close()
        peers.close()
