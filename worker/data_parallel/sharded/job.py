"""What all process groups of a job share: its agreed terms, the exchange and the gather cache."""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import torch

from gradsum.proto import condensing
from gradsum.proto.shm.segment import machine
from gradsum.ranges import format_bytes
from gradsum.scheduler.coordinator.status.network_traffic import (
    GATHER_CACHE,
    SHARDS_PLAIN,
    SHARDS_SENT,
)
from gradsum.system.machine_limits import memory
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.sharded.cache import Bytes, Entry, Kind, Mirrors, Owner
from gradsum.worker.data_parallel.sharded.memory_watch import MemoryWatch
from gradsum.worker.data_parallel.sharded.meter import Meter
from gradsum.worker.data_parallel.sharded.priority import GatherPriority
from gradsum.worker.data_parallel.sharded.windows import create_segments
from gradsum.worker.exchange import open_exchange
from gradsum.worker.tensors.host_buffers import release_dropped

log = logging.getLogger("gradsum.worker")

CACHE_FRACTION: Final = 0.25
"""The default limit of a machine's cache, as a part of the memory that it or its cgroup has."""

STAGING_FRACTION: Final = 0.125
"""The same for the staging memory of its ranks, which is pinned and so cannot shrink."""

_EVICTIONS: Final = "evictions"
_SHORTAGES: Final = "shortages"


class Terms(NamedTuple):
    """What a rank tells the others at the start.

    Attributes:
        place: Equal for the ranks that count as one machine.
        host: Equal for the ranks that share ``memory``, even if their launchers differ.
    """

    place: bytes
    host: str
    memory: int
    cache_bytes: int | None
    staging_bytes: int
    level: int
    encrypts: bool = False
    allows_one_hop: bool = False


def find_budget(terms: Sequence[Terms]) -> int:
    """Return the bytes of cache that every rank can afford."""
    if any(each.level == condensing.NOTHING for each in terms):
        return 0  # the length of a difference reveals what has changed
    places, hosts = [each.place for each in terms], [each.host for each in terms]
    budgets = []
    for each in terms:
        if each.cache_bytes is None:
            budgets.append(int(CACHE_FRACTION * each.memory) // hosts.count(each.host))
        else:
            budgets.append(each.cache_bytes // places.count(each.place))
    return min(budgets)


def find_staging_bytes(terms: Sequence[Terms]) -> int:
    """Return the bytes of staging memory that every rank can afford.

    They decide how calls are cut, and so may affect rounding. Free memory therefore plays no part.
    """
    hosts = Counter(each.host for each in terms)
    return min(
        min(each.staging_bytes, int(STAGING_FRACTION * each.memory) // hosts[each.host])
        for each in terms
    )


def list_partners(places: Mapping[int, bytes], rank: int) -> set[int]:
    """Return a rank's neighbors and counterparts in the group of all ranks."""
    rows: dict[bytes, list[int]] = {}
    for each in sorted(places):
        rows.setdefault(places[each], []).append(each)
    here = rows[places[rank]]
    position = here.index(rank)
    column = [row[position] for row in rows.values() if position < len(row)]
    return {*here, *column} - {rank}


def gather_terms(client: Client, place: bytes) -> Mapping[int, Terms]:
    """Return the terms of all ranks. Collective."""
    session, settings = client.session, client.session.settings
    sizes = memory().total, settings.gather_cache_bytes, settings.staging_bytes
    level = condensing.find_level(settings.condense)
    allows_one_hop = settings.one_hop and not settings.site and not session.elastic
    own = Terms(place, machine() or place.hex(), *sizes, level, settings.encrypts, allows_one_hop)
    return {rank: Terms(*each) for rank, each in session.gather("collectives", own).items()}


class ShardedJob:
    """The state that a rank's channels share. All ranks create it, and any thread may use it.

    Attributes:
        places: The machine of each rank.
        encrypts: Whether any rank requires encryption.
        allows_one_hop: Whether all ranks let sums go past the servers.
        remote_addresses: Those of the ranks on other machines.
        level: The level of condensing that all ranks support.
        staging_bytes: The smallest value of that setting, or less if a machine has little memory.
    """

    def __init__(self, client: Client, terms: Mapping[int, Terms]) -> None:
        own = terms[client.session.rank]
        place = own.place
        self.encrypts = any(each.encrypts for each in terms.values())
        self.allows_one_hop = all(each.allows_one_hop for each in terms.values())
        self.client = client
        self.places = {rank: each.place for rank, each in terms.items()}
        self.level = min(each.level for each in terms.values())
        self.staging_bytes = find_staging_bytes(list(terms.values()))
        self.segments = create_segments(self.staging_bytes, len(terms))
        self.priority = GatherPriority()
        self._sharers = sum(each.host == own.host for each in terms.values())
        self._watch = MemoryWatch(self._tend_cache, is_active=own.cache_bytes is None)
        client.features.add(self._watch)  # so that it closes before the exchange
        partners = list_partners(self.places, client.session.rank)
        self.peers, self.backends = open_exchange(client, partners).links
        client.session.gather("shards connected", None)  # no rank starts if any pair has failed
        addresses = self.peers.mailbox.addresses
        remote = {each for rank, each in addresses.items() if self.places[rank] != place}
        self.remote_addresses = remote
        self.meter = Meter(client.session.notes, remote)
        self._local_size = list(self.places.values()).count(place)
        self._budget = find_budget(list(terms.values()))
        self._owner, self._mirrors = Owner(self._budget), Mirrors()
        self._counterparts: set[int] = set()
        self._lock = threading.Lock()
        self._has_shrunk = False
        self._notes = client.session.notes
        self._notes.update({SHARDS_PLAIN: 0, SHARDS_SENT: 0, GATHER_CACHE: 0})

    @property
    def is_overfull(self) -> bool:
        """Whether the cache must not grow, since memory is short or it exceeds its budget.

        The latter can happen if groups have different counterparts.
        """
        return self._watch.is_tight or self._cached_bytes > self._budget

    @property
    def _cached_bytes(self) -> int:
        return self._owner.nbytes + self._mirrors.nbytes

    def begin_gather(self, counterparts: Sequence[int]) -> None:
        """Count a gather, and free the entries that have expired here or on other ranks."""
        with self._lock:
            self._watch.measure()
            self._owner.begin_gather()
            self._counterparts.update(counterparts)
            for rank in self._counterparts:
                self._receive_evictions(rank)

    def choose_entry(self, kind: Kind, data: Bytes, *, may_grow: bool) -> Entry | None:
        """Return the entry for a piece of this rank's shard; see ``Owner.choose_entry``."""
        with self._lock:
            entry = self._owner.choose_entry(kind, data, may_grow=may_grow and not self.is_overfull)
            self._send_evictions()
            if entry is not None:
                self._watch.start()
        return entry

    def advance_mirror(
        self, owner: int, number: int, version: int, nbytes: int, channel: str
    ) -> Entry:
        """Return the entry for a received piece; see ``Mirrors.advance_entry``."""
        with self._lock:
            self._receive_evictions(owner)
            self._watch.start()
            return self._mirrors.advance_entry(owner, number, version, nbytes, channel)

    def close_channel(self, channel: str) -> None:
        """Free the entries of a channel that has ended."""
        with self._lock:
            self._owner.close_channel(channel)
            self._mirrors.close_channel(channel)
            self._send_evictions()

    def release_staging(self, device: torch.device | None) -> None:
        """Free the idle pinned memory of a GPU, if any, and report the cache's remaining size."""
        self.count_bytes(0, 0)
        if device is not None:
            self.segments.drop_idle()
            release_dropped(device)

    def count_bytes(self, plain: int, sent: int) -> None:
        """Report that ``plain`` bytes of shards took ``sent`` bytes, and the cache's size."""
        self.client.session.mark_active()  # or a job without all-reduces would seem stalled
        with self._lock:
            self._notes[SHARDS_PLAIN] += plain
            self._notes[SHARDS_SENT] += sent
            self._notes[GATHER_CACHE] = self._cached_bytes

    def report_shortage(self) -> None:
        """Say once that the cache is too small, if it is."""
        if self._owner.needed:
            self.client.warn_once(
                "the gather cache is limited to %s on each machine, and the gathered weights take "
                "%s; the part that does not fit is sent whole each time. If all machines have the "
                "memory, raise --gather-cache-bytes (GRADSUM_GATHER_CACHE_BYTES)",
                format_bytes(self._budget * self._local_size),
                format_bytes(self._owner.needed * self._local_size),
            )

    def _tend_cache(self) -> None:
        """Shrink the cache if memory is short here or on a counterpart, also between gathers."""
        self.peers.check("", ())
        while self.peers.read(bool, 0.0):
            pass
        with self._lock:
            before = self._cached_bytes
            shares = [0.0]
            for rank in self._counterparts:
                self._receive_evictions(rank)
                shares += [each.value for each in self.peers.take_arrived(rank, _SHORTAGES)]
            if self._cached_bytes and (missing := self._watch.measure()):
                shares.append(self._announce_shortage(missing))
            if share := max(shares):
                self._owner.shrink(share)
                self._send_evictions()
            if self._cached_bytes < before:
                self._notes[GATHER_CACHE] = self._cached_bytes
            if not self._cached_bytes:
                self._watch.pause()

    def _announce_shortage(self, missing: int) -> float:
        """Ask the owners of this rank's mirrors to evict a share of them, and return that share."""
        share = min(missing / (self._sharers * self._cached_bytes), 1.0)
        for rank in self._counterparts:
            self.peers.send(rank, _SHORTAGES, share)
        if not self._has_shrunk and not self.client.session.settings.local_rank:
            log.info(
                "this machine is short of memory, so the gather cache shrinks; the weights that "
                "leave it are sent whole until memory is free again"
            )
        self._has_shrunk = True
        return share

    def _send_evictions(self) -> None:
        for receivers, number, version in self._owner.take_evictions():
            for rank in receivers:
                self.peers.send(rank, _EVICTIONS, (number, version))

    def _receive_evictions(self, owner: int) -> None:
        for message in self.peers.take_arrived(owner, _EVICTIONS):
            self._mirrors.evict_entry(owner, *message.value)
