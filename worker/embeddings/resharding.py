"""Opens a table on its servers, and moves shards when a server drains or the slots change.

All ranks do this together between two rounds, so no row changes while it is copied (T5). Each call
moves a bounded amount, and training continues between the calls.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence
from typing import Final

import numpy as np

from gradsum.proto.control import TableServerReport
from gradsum.proto.tables import SHARDS, Drop, Open, Rejected, TableSpec
from gradsum.scheduler.plan.table_placement import (
    Server,
    Slots,
    choose_holders,
    choose_servers,
    count_bytes,
    list_targets,
    replace_servers,
)
from gradsum.worker.embeddings.calls import Calls, describe_rejection
from gradsum.worker.embeddings.replicas import Replicas, Routes, make_routes
from gradsum.worker.interfaces import Session
from gradsum.worker.network.table_connections import TableNetwork

MOVE_BYTES = 256 << 20
"""The most bytes that one rank copies between two steps, unless a shard is larger."""
COPY_BYTES: Final = 16 << 20
"""The most bytes of rows that a rank has in memory while it copies, saves or loads a table."""
_RETRY_SECONDS: Final = 5.0  # until a lost server that is still listed is tried again; it doubles

_log = logging.getLogger("gradsum.worker")


class Placement:
    """The slots of a table, and the collective calls that make its holders match them.

    Attributes:
        slots: The server of each partition, or None while it has none. Equal on all ranks.
    """

    def __init__(
        self,
        session: Session,
        network: TableNetwork,
        spec: TableSpec,
        key: str,
        slots: Sequence[Server | None],
        copies: int,
    ) -> None:
        self._session, self.network, self._spec, self._key = session, network, spec, key
        self.slots: list[Server | None] = list(slots)
        self.copies = copies
        self._calls = Calls(session, network.open_connections(), spec.name)
        holders = [tuple(list_targets(slots, copies, shard)) for shard in range(SHARDS)]
        self.replicas = Replicas(spec, self._calls, holders)
        self._generation = 0
        self._is_moving = False
        self._replacements: list[Server] = []
        self._retries: dict[str, tuple[float, float]] = {}  # the time of the next, and its delay
        self._reports: Sequence[TableServerReport] = ()  # by which rank 0 has planned a handover
        self._next_handover = -math.inf
        self._stranded: set[str] = set()  # the draining servers of the last warning

    @property
    def is_complete(self) -> bool:
        """Whether every shard has all its replicas, as far as all ranks know."""
        return None not in self.slots and not self._is_moving

    def create(self) -> None:
        """Create the table with its initial values."""
        self._open_or_lose(make_routes(self.replicas.holders), initialize=True)
        self._agree_on_losses([])  # a server cannot miss a rank that has never reached it

    def drop_shards(self) -> None:
        """Free all rows, and wait until the servers have their memory again."""
        for server, mask in self.replicas.route()[1].items():
            self._calls.start(server, Drop, tuple(np.flatnonzero(mask).tolist()))
        self._calls.wait()

    def resize(self, slots: Sequence[Server]) -> list[str]:
        """Start moving the table to these slots, if they can reserve the memory for that.

        Return the servers that cannot.
        """
        holders = self.replicas.holders
        routes = make_routes(
            [s for s in list_targets(slots, self.copies, shard) if s not in held]
            for shard, held in enumerate(holders)
        )
        mine = [*self._open(slots, routes, initialize=False), *self._calls.lost]
        views = self._session.gather(f"table {self._spec.name}", mine).values()
        unable = [server.id for server in slots if any(server.id in view for view in views)]
        if not unable:
            self.slots = list(slots)
            self._is_moving = True
            return []
        in_use = make_routes(holders)
        for server, mask in routes.items():
            if server in in_use:
                self._calls.start(server, Drop, tuple(np.flatnonzero(mask).tolist()))
            else:
                self._calls.disconnect(server)
        return unable

    def wants_reshard(self) -> bool:
        """Return whether this rank knows of a reason to call ``reshard``."""
        if self._session.rank == 0 and not (self._replacements or self._reports):
            self._look_for_servers()
        return bool(self._calls.lost or self._replacements or self._reports or self._is_moving)

    def _list_draining(self) -> set[str]:
        return self._calls.draining & self._calls.connected

    def _look_for_servers(self) -> None:
        """Find servers for the vacant slots, or else for the shards of draining servers."""
        now = time.monotonic()
        must_hand_over = self._list_draining() and now >= self._next_handover
        if None not in self.slots and not must_hand_over:
            return
        listed = self.network.poll_servers()
        in_use = {server.id for server in self.slots if server} | self._calls.connected
        reports = [
            report
            for report in listed
            if report.id in in_use or self._retries.get(report.id, (-math.inf,))[0] < now
        ]
        unused = [report for report in reports if report.id not in in_use]
        nbytes = count_bytes(self._spec, len(self.slots), self.copies)
        self._replacements = choose_servers(unused, self._spec.name, self.slots.count(None), nbytes)
        if not listed or not must_hand_over or self._replacements or self._is_moving:
            return
        if self._plan_handover(reports):
            self._reports = reports
        else:
            self._warn_of_stranded_rows()

    def _plan_handover(self, reports: Sequence[TableServerReport]) -> list[Server]:
        return replace_servers(reports, self._spec, self.copies, self.slots, self._calls.draining)

    def _warn_of_stranded_rows(self) -> None:
        draining = self._list_draining()
        if draining - self._stranded:
            self._stranded = draining
            self._log_on_root(
                logging.WARNING,
                "table server %s was asked to stop, but no other has room for its rows; start a "
                "table server with %.3g GB of --memory, or save a checkpoint",
                ", ".join(sorted(self._calls.addresses[server] for server in draining)),
                count_bytes(self._spec, len(self.slots), self.copies) / 1e9,
            )

    def _hand_over(self, *, may_start: bool) -> None:
        """Start moving the table off its draining servers, if rank 0 has found room for it (T6)."""
        reports = self._reports
        self._reports = ()
        planned = self._plan_handover(reports) if reports and may_start else []
        chosen = self._session.gather(f"table {self._spec.name}", planned)[0]
        if not chosen:
            return
        if unable := self.resize([Server(*slot) for slot in chosen]):
            self._next_handover = time.monotonic() + _RETRY_SECONDS
            for server in unable:
                self._postpone(server)
            self._warn_of_stranded_rows()
            # No rank may add a shard while another one has yet to drop its reservation.
            self._calls.wait()
            self._agree_on_losses([])

    def _postpone(self, server: str) -> None:
        delay = 2 * self._retries.get(server, (0, _RETRY_SECONDS / 2))[1]
        self._retries[server] = time.monotonic() + delay, delay

    def reshard(self) -> None:
        """Agree on the lost servers, fill vacant slots, and copy some of the missing shards."""
        self._calls.wait()
        self._generation += 1
        replacements, self._replacements = self._agree_on_losses(self._replacements), []
        for replacement in replacements:
            self.slots[self.slots.index(None)] = replacement
            self._log_on_root(
                logging.INFO, "table server %s replaces a lost one", replacement.address
            )
        self._hand_over(may_start=not (replacements or self._is_moving))
        before, after = self.replicas.holders, self._plan_moves()
        added = [[s for s in new if s not in old] for old, new in zip(before, after, strict=True)]
        if routes := make_routes(added):
            self._open_or_lose(routes, initialize=False)
            self._copy([shard for shard, servers in enumerate(added) if servers], routes)
        # The former holders stay until all ranks know which of the new ones have survived.
        self.replicas.assign([(*new, *old) for new, old in zip(after, before, strict=True)])
        if routes:
            self._agree_on_losses([])
        self._trim()
        self._is_moving = self._plan_moves() != self.replicas.holders
        if routes and self.is_complete:
            self._log_on_root(
                logging.INFO, "all rows are in place (partitions=%d)", len(self.slots)
            )

    def _agree_on_losses(self, replacements: list[Server]) -> list[Server]:
        """Remove the servers that any rank has lost. Return the replacements of rank 0."""
        calls = self._calls
        reasons = {server: reason[:200] for server, reason in calls.lost.items()}
        views = self._session.gather(f"table {self._spec.name}", (reasons, replacements))
        for losses, _ in views.values():
            for server, reason in losses.items():
                calls.lose(server, reason)
        self.replicas.route()
        for server, reason in calls.lost.items():
            text = "table server %s was lost: %s. Training continues; start another in its place"
            self._log_on_root(logging.WARNING, text, calls.addresses[server], reason)
            self._postpone(server)
        self.slots = [None if slot and slot.id in calls.lost else slot for slot in self.slots]
        held = self.replicas.holders
        self.replicas.assign([tuple(s for s in servers if s not in calls.lost) for servers in held])
        calls.lost.clear()
        return [Server(*replacement) for replacement in views[0][1]]

    def _plan_moves(self) -> list[tuple[str, ...]]:
        """Return the holders after the next bounded set of moves."""
        budget, planned = MOVE_BYTES * self._session.size, []
        for shard, old in enumerate(self.replicas.holders):
            new = choose_holders(list_targets(self.slots, self.copies, shard), old, self.copies)
            added = len(set(new) - set(old))
            planned.append(old if added and budget <= 0 else new)
            budget -= added * self._spec.shard_bytes
        return planned

    def _open_or_lose(self, routes: Routes, *, initialize: bool) -> None:
        for server, reason in self._open(self.slots, routes, initialize=initialize).items():
            self._calls.lose(server, reason)

    def _open(self, slots: Slots, routes: Routes, *, initialize: bool) -> dict[str, str]:
        """Add shards to servers. Return the reason of each that has refused."""
        session, spec, calls = self._session, self._spec, []
        # A server that rejoins gets a new key, so that it cannot mistake its old rows for current.
        header = f"{self._key}/{self._generation}", session.settings.job, spec, session.rank
        for server in filter(None, slots):
            if server.id in routes:
                shards = tuple(np.flatnonzero(routes[server.id]).tolist())
                self._calls.connect(server)
                fields = *header, session.size, self.replicas.version, shards, initialize
                calls.append(self._calls.start(server.id, Open, *fields))
        self._calls.wait(cause="is initializing its rows" * initialize)
        refused = (call for call in calls if isinstance(call.reply, Rejected))
        return {call.server: describe_rejection(call.reply) for call in refused}

    def _copy(self, shards: list[int], routes: Routes) -> None:
        """Copy this rank's part of the shards from their holders to the new servers."""
        rows, session = self._spec.shard_rows, self._session
        total, step = len(shards) * rows, max(COPY_BYTES // self._spec.row_bytes, 1)
        first, last = (total * rank // session.size for rank in (session.rank, session.rank + 1))
        for start in range(first, last, step):
            which, offsets = np.divmod(np.arange(start, min(start + step, last)), rows)
            positions = np.array(shards)[which] * rows + offsets
            for array in self._spec.fields:
                self.replicas.store(positions, array, self.replicas.fetch(positions, array), routes)

    def _trim(self) -> None:
        """Free the copies beyond ``copies``, and disconnect from the servers that hold nothing."""
        listed = self.replicas.holders
        kept = [choose_holders(servers, (), self.copies) for servers in listed]
        self.replicas.assign(kept)
        before, after = make_routes(listed), make_routes(kept)
        for server, mask in before.items():
            if server not in after:
                self._calls.disconnect(server)
            elif shards := np.flatnonzero(mask & ~after[server]).tolist():
                self._calls.start(server, Drop, tuple(shards))
        self._calls.wait()

    def _log_on_root(self, level: int, text: str, *values: object) -> None:
        if self._session.rank == 0:
            _log.log(level, "table %r: " + text, self._spec.name, *values)
