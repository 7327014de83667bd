"""Connects a State to what makes a rank that joins like the others."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.arguments import Arguments
from gradsum.worker.elastic.arrival import Arrival
from gradsum.worker.elastic.frozen import FrozenTensors
from gradsum.worker.elastic.handover import Handover, History
from gradsum.worker.elastic.plain_values import PlainValues
from gradsum.worker.elastic.schedules import Schedules
from gradsum.worker.elastic.standings import Standing, find_whole_node
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.parts import Parts

_NOTES: Final = "_(notes)"  # no part of a script begins with an underscore
_MAX_INTERVAL: Final = 256  # steps between two comparisons, in a job that has had a drifted node


class Joining:
    """What one State keeps from one handover to the next."""

    def __init__(
        self, client: Client, parts: Parts, put: Callable[[str, Any], None], schedules: Schedules
    ) -> None:
        self._client = client
        self.schedules = schedules
        self._put = put
        self.values = PlainValues()
        self.arguments = Arguments(client.session, parts)
        self.arrival = Arrival(client.session, put)
        self.values.record_originals(parts, is_final=False)
        self._history = History(FrozenTensors(client))
        self._has_begun = self._is_new = False

    @contextlib.contextmanager
    def enclose_sync(self, get_parts: Callable[[], Parts]) -> Iterator[None]:
        """Do what precedes and follows each ``State.sync``."""
        session = self._client.session
        self.arrival.end_solo()
        if self._is_new:
            session.declare_newcomer(False)
        self._is_new = not self._has_begun and session.outside
        if not self._has_begun:
            self._has_begun = True
            self.values.record_originals(get_parts())
            if session.elastic:  # before the job waits for this rank
                self._history.frozen.update_hashes(get_parts())
        yield
        if self._is_new:
            session.declare_newcomer(True)
            self.arrival.begin_solo(get_parts())

    def compare_arguments(self, parts: Parts) -> None:
        """Find the values that the ranks have built differently. Collective, in a first sync."""
        session = self._client.session
        if len(session.roster.ranks) > 1 and not session.roster.joined:
            tag = f"first values at fence {session.roster.fence}"
            for name, value in self.arguments.compare_ranks(parts, tag).items():
                self._put(name, value)

    def hand_over(
        self, parts: Parts, assign: Callable[[str, Any], None], standing: Standing, *, in_step: bool
    ) -> tuple[int, ...]:
        """Give the state to the nodes or workers that lack it, and return the job's ranks.

        Args:
            in_step: Whether the script itself has called ``sync`` from the body of a loop.
        """
        notes = _Notes(self, parts, standing.joins, in_step)
        ranks = self._open(Parts({_NOTES: notes} | parts), assign).run(standing)
        self.schedules.end_loading()
        return ranks

    def watch_weights(self, get_parts: Callable[[], Parts], syncs: int) -> None:
        """Compare the weights at growing intervals, once a join has found a drifted node.

        Such a node is usually restarted with the same code. ``syncs`` counts from the last fence.
        """
        is_due = syncs > 1 and (syncs.bit_count() == 1 or not syncs % _MAX_INTERVAL)
        if is_due and self._history.has_drifted and not self._client.features.select(LocalStepper):
            self._open(get_parts(), lambda name, value: None).evict_drifted()

    def _open(self, parts: Parts, assign: Callable[[str, Any], None]) -> Handover:
        client, session = self._client, self._client.session
        node = find_whole_node(client) or Node(session.rank, 1, session.places)
        return Handover(client, node, parts, assign, self._history)


class _Notes:
    """A hidden part, which is loaded first: how the sender's script uses its State."""

    def __init__(self, joining: Joining, parts: Parts, joins: bool, in_step: bool) -> None:
        self._joining, self._arrival = joining, joining.arrival
        self._parts, self._joins, self._in_step = parts, joins, in_step

    def state_dict(self) -> Any:
        loops, compared = self._arrival.describe_loops()
        joining, parts = self._joining, self._parts
        values = joining.values.list_originals(parts), joining.arguments.state_dict()
        return values, ({} if self._in_step else loops, compared), joining.schedules.describe({})

    def load_state_dict(self, state_dict: Any) -> None:
        originals, arguments = state_dict[0]
        self._joining.values.begin_filling(self._parts, originals)
        self._joining.arguments.load_state_dict(arguments)
        self._joining.schedules.begin_loading(state_dict[2])
        if self._joins:
            self._arrival.await_loops(state_dict[1])
