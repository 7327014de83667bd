"""Hands the State of one node to the nodes that lack it, at the start of a job and at a join.

- The shared half crosses the network once for each node, and then its process group. Each rank
  receives the sharded half from its *counterpart*, the rank with its local rank in the sender.
- All decisions follow from gathers, so all ranks make the same ones, whichever nodes are lost.
- A node has the state once all of its ranks have all of it from one sender. Until then, the next
  sender begins anew.
- A node that cannot take the state leaves the job with the error, and the others go on.
- The job's weights are those of most nodes or, in a tie, of the one that has been there longest.
  A node with other weights leaves too. It stays, and receives the state at a join, if it may just
  round differently, or if the job is too small without it and its drift is not certain.
- A single worker counts as a node of one rank, and so does each rank of a split model. At the
  start, each keeps its own shards, and an error is raised as it is, on the rank that meets it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch

from gradsum.errors import PeerLost, UsageError
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.members.nodes import HANDOVER
from gradsum.worker.calls import counterparts
from gradsum.worker.calls.agreement import describe_error, rebuild_error
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic import split_parts, stream
from gradsum.worker.elastic.arrival import leave_job
from gradsum.worker.elastic.frozen import FrozenTensors
from gradsum.worker.elastic.snapshot import Half, Snapshot, StartSnapshot
from gradsum.worker.elastic.standings import (
    Standing,
    choose_node_roots,
    choose_worker_roots,
    find_whole_node,
    name_parameters,
    require_shards,
    warn_if_ahead,
)
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.measures import describe_processor
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.saved_replicas import find_drift


@dataclass
class History:
    """What a rank keeps from one handover to the next.

    Attributes:
        since: The fence at which it last received the state of a running job.
        has_drifted: Whether a join has found running nodes with different weights.
    """

    frozen: FrozenTensors
    since: int = -1
    has_drifted: bool = False


class _Outcome(NamedTuple):
    """What a rank tells the others when they compare their weights.

    Attributes:
        digest: The hash of its weights, or None if its sender was lost.
        since: See ``History``.
        processor: What decides how it rounds, or "" if the user allows any drift.
    """

    digest: bytes | None
    since: int
    processor: str


class Handover:
    """One rank's part in giving all nodes the same State after a fence."""

    def __init__(
        self,
        client: Client,
        node: Node,
        parts: Parts,
        assign: Callable[[str, Any], None],
        history: History | None = None,
    ) -> None:
        self._client, self._session, self._node = client, client.session, node
        self._parts, self._assign = parts, assign
        self._fence = client.session.roster.fence
        self._ranks: tuple[int, ...] = ()
        self._starts = self._compares_frozen = False
        self._history = history or History(FrozenTensors(client))
        self._has_nodes = find_whole_node(client) is not None
        self._noun = "node" if self._has_nodes else "rank"
        self._kept: list[str] | None = None  # the parts that stay, at a start without nodes

    def run(self, own: Standing) -> tuple[int, ...]:
        """Send or receive the state if any node lacks it, and return the job's ranks. Collective.

        Raises:
            PeerLost: If all nodes that had the state are lost.
        """
        node, history = self._node, self._history
        own = own._replace(has_frozen=not history.frozen.is_empty, has_drifted=history.has_drifted)
        standings = {rank: Standing(*s) for rank, s in self._gather("ranks", tuple(own)).items()}
        running = [rank for rank, standing in standings.items() if not standing.begins]
        self._starts = not running
        self._compares_frozen = all(s.has_frozen for s in standings.values() if s.begins)
        history.has_drifted = any(standing.has_drifted for standing in standings.values())
        waiting = sorted(set(node.list_nodes(standings)) - set(node.list_nodes(running)))
        if not waiting:
            return self._ranks
        if running:
            if self._has_nodes and node.rank in standings:
                warn_if_ahead(node, standings)
            for stepper in () if own.begins else self._client.features.select(LocalStepper):
                stepper.apply_pending()
            self._serve(running[:: node.size], waiting)
        elif not self._has_nodes:
            self._start_workers(standings)
        elif roots := choose_node_roots(node, self._parts, standings):
            self._serve(roots, waiting)
        return self._ranks

    def _start_workers(self, standings: dict[int, Standing]) -> None:
        """Give ranks without a node the same state, unless each has loaded its own."""
        client, parts = self._client, self._parts
        if not (roots := choose_worker_roots(standings)):
            return
        split = split_parts.list_split_parts(client, parts)
        self._kept = parts.list_sharded() + split
        if not client.features.select(LocalStepper):  # they broadcast shards between replicas
            require_shards(self._kept, standings)
        self._serve(roots, list(standings))
        split_parts.align_split_parts(client, parts, split, roots[0])

    def _serve(self, roots: list[int], waiting: list[int]) -> None:
        """Send the state to the nodes ``waiting``, from each of ``roots`` until all have it."""
        node, roots = self._node, list(roots)
        holders, candidates = node.list_nodes(roots), len(roots)
        for index, root in enumerate(roots):  # a node that gets the state can pass it on
            if root not in self._ranks:
                continue
            if root // node.size in waiting:
                if not self._starts or index >= candidates:
                    continue
                waiting = node.list_nodes(self._ranks)  # also those with an earlier root's state
            served, drifted = self._send_from(root, waiting)
            present = node.list_nodes(self._ranks)
            waiting = [n for n in (*waiting, *drifted) if n in present and n not in served]
            roots += [n * node.size for n in (present if drifted else served) if n not in waiting]
            if not waiting:
                return
        raise PeerLost(
            f"all {self._noun}s that held the job's state were lost "
            f"({self._noun} {format_ranges(holders)}) "
            f"before {self._noun} {format_ranges(waiting)} had received it",
            hint="start the job again from its last checkpoint",
        )

    def evict_drifted(self) -> None:
        """Have the nodes with other weights than the job's leave, if it can do without them."""
        self._compare_weights("weights", True, -1, [])

    def _gather(self, subject: str, value: Any) -> dict[int, Any]:
        """Return the values of the ranks of whole nodes, and note that these are the job."""
        values = counterparts.gather_nodes(
            self._client, self._node, f"{subject} at fence {self._fence}", value
        )
        self._ranks = tuple(values)
        return values

    def _send_from(self, root: int, waiting: list[int]) -> tuple[list[int], list[int]]:
        """Serve the waiting nodes from the node of ``root``.

        Returns:
            The waiting nodes that now have the state, and the other nodes that have drifted.
        """
        node, sender = self._node, root // self._node.size
        if self._kept is None:
            snapshot = Snapshot(self._client, self._parts, self._assign)
        else:
            snapshot = StartSnapshot(self._client, self._parts, self._assign, self._kept)
        halves: tuple[Half | None, ...] = ()
        failure, frozen, common = None, self._history.frozen, set()
        if self._compares_frozen:
            gather = partial(self._gather, f"{HANDOVER}frozen tensors")
            common = frozen.find_common(self._parts, node, root, waiting, gather)
        try:
            halves = snapshot.pack_halves(common) if node.number == sender else ()
        except (TypeError, UsageError) as error:
            if self._kept is not None:
                raise
            failure = describe_error(error)
        offers = self._gather(
            f"{HANDOVER}state", (failure, [half and half.sizes for half in halves])
        )
        readers = [n for n in node.list_nodes(offers) if n in waiting and n != sender]
        if root not in offers:
            return [], []
        if failure := next(filter(None, (failure for failure, _ in offers.values())), None):
            if node.number in waiting:
                prefix = f"{self._noun} {sender} cannot send its state: "
                leave_job(self._session, rebuild_error(failure, prefix))
            self._ranks = tuple(rank for rank in offers if rank // node.size not in waiting)
            return [], []
        counterpart = sender * node.size + node.local_rank
        streams = [(root, offers[root][1][0]), (counterpart, offers[counterpart][1][1])]
        succeeded = True
        if node.number in waiting or (node.number == sender and readers):
            succeeded = self._run_streams(snapshot, halves, streams, readers)
        del halves
        frozen.keep_hashes(self._parts, snapshot.unchanged)
        if node.number in waiting and not self._starts:
            self._history.since = self._fence
        return self._compare_weights(f"{HANDOVER}transfer", succeeded, sender, waiting)

    def _run_streams(
        self,
        snapshot: Snapshot,
        halves: tuple[Half | None, ...],
        streams: list[tuple[int, Any]],
        readers: list[int],
    ) -> bool:
        """Send or receive both halves. Return False if the sender was lost."""
        node, device = self._node, snapshot.device
        purpose = f"state at fence {self._fence}" if self._starts else "state"
        sender, has_read = streams[0][0] // node.size, False
        try:
            for index, (root, sizes) in enumerate(streams):
                if sizes is None:
                    continue
                local = root % node.size
                ranks = tuple(number * node.size + local for number in readers)
                route, relay = stream.Route(purpose, root, ranks, sizes[1]), None
                if index == 0 and node.size > 1 and (self._starts or node.number != sender):
                    relay = stream.NodeRelay(local, route, device)
                if node.rank == root and (half := halves[index]) is not None:
                    stream.send_tensors(self._client, route, half.tensors, device, relay)
                elif (chunks := self._open_chunks(route, relay, device)) is not None:
                    snapshot.read_half(chunks, sizes[0])
                    has_read = True
            if has_read:
                stream.wait_for_copies(device)
                snapshot.load_received()
        except PeerLost:
            self._session.check()
            return False
        except Exception as error:
            self._session.check()
            if self._kept is not None or (node.number == sender and not self._starts):
                raise
            prefix = f"{self._noun} {node.number} cannot take the state of {self._noun} {sender}: "
            leave_job(self._session, rebuild_error(describe_error(error), prefix), error)
        return True

    def _open_chunks(
        self, route: stream.Route, relay: stream.NodeRelay | None, device: torch.device
    ) -> Iterator[torch.Tensor] | None:
        """Return the chunks that this rank receives of a route, if any."""
        if self._node.rank not in route.readers:
            return None if relay is None else relay.receive_chunks()
        chunks = stream.receive_chunks(self._client, route, device)
        return chunks if relay is None else relay.forward_chunks(chunks)

    def _compare_weights(
        self, subject: str, succeeded: bool, sender: int, waiting: list[int]
    ) -> tuple[list[int], list[int]]:
        """Remove the nodes whose parameters are not the job's. Returns as ``_send_from`` does."""
        client, node = self._client, self._node
        named = [] if self._starts or not succeeded else name_parameters(self._parts)
        checksums = counterparts.compute_checksums(client, named)
        digest = counterparts.digest_checksums(checksums) if succeeded else None
        processor = "" if self._session.settings.drift == "off" else _describe_processor(named)
        gathered = self._gather(subject, (digest, self._history.since, processor))
        outcomes = {rank: _Outcome(*outcome) for rank, outcome in gathered.items()}
        failed = node.list_nodes(rank for rank, each in outcomes.items() if each.digest is None)
        outcomes = {r: each for r, each in outcomes.items() if r // node.size not in failed}
        digests = {rank: each.digest or b"" for rank, each in outcomes.items()}
        reference = _choose_reference(node, outcomes, waiting)
        differing = counterparts.find_differing(node, digests, reference)
        wrong = node.list_nodes(differing)
        right = [number for number in node.list_nodes(digests) if number not in wrong]
        drifted = [number for number in wrong if number not in waiting]
        if wrong:
            tag, names = f"checksums at fence {self._fence}", [name for name, _ in named]
            error = counterparts.describe_difference(client, node, tag, differing, names, checksums)
            is_allowed = not all(outcome.processor for outcome in outcomes.values())
            unlike = node.list_nodes(
                rank
                for rank, other in differing.items()
                if is_allowed or outcomes[rank].processor != outcomes[other].processor
            )
            faulty = [number for number in drifted if number not in unlike]
            self._history.has_drifted |= bool(faulty)
            leaving = [number for number in wrong if number in waiting and sender in right]
            if (len(right) + len(drifted) - len(faulty)) * node.size >= self._session.min_workers:
                leaving += faulty
            elif faulty:
                is_trained = node.number in right + faulty and node.number not in waiting
                models = self._parts.modules.values() if is_trained else ()
                if find_drift(client, f"replicas at fence {self._fence}", models):
                    leaving += faulty
            if node.number in leaving:
                leave_job(self._session, error)
            self._ranks = tuple(rank for rank in self._ranks if rank // node.size not in leaving)
        return [number for number in right if number in waiting], drifted


def _describe_processor(named: list[tuple[str, torch.Tensor]]) -> str:
    """Return the version of torch, and the kind of processor that updates the parameters."""
    devices = (p.device for _, p in named if not (p.is_cpu or p.is_meta))
    return describe_processor(next(devices, torch.device("cpu")))


def _choose_reference(node: Node, outcomes: dict[int, _Outcome], waiting: list[int]) -> int:
    """Return a node with the job's weights."""
    weights = {
        number: tuple(outcomes[number * node.size + local].digest for local in range(node.size))
        for number in node.list_nodes(outcomes)
        if number not in waiting
    }
    votes = Counter(weights.values())
    since = {number: outcomes[number * node.size].since for number in weights}
    return min(weights, key=lambda n: (-votes[weights[n]], since[n]), default=-1)
