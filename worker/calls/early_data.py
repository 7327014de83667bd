"""Lets a negotiated call that repeats an earlier one send its data beside its header.

Each rank decides this alone, and the others need not know: if the header shows no mismatch, they
send their data under the same names, only later. After a mismatch the early sums are discarded.
Every rank that has not started one of them declares ABSENT for it, so that the versions of its name
stay equal on all ranks (V2). Rules:

- Only a call that all ranks have made before is sent early, so that all ranks know its names.
  Ranks miss the calls during their ``join()``, so all forget theirs after it.
- Elastic jobs send nothing early. New ranks know no names, and the early data of a lost rank could
  stay in a round that belongs to a later call.
- A call is sent early only if its channel has no undecided call, which could need the same names.
- Compression with a coder is not sent early, since a discarded sum would change its state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from gradsum.errors import GradsumError
from gradsum.worker.calls.entry import Entry
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY, PushPullHandle
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.sinks import Discard


class Repetition(NamedTuple):
    """Identifies the calls whose data has the same names."""

    channel: str
    description: str
    slot: int  # in the channel's rotation of names


class EarlyData:
    """The calls on which all ranks have agreed. The negotiator's lock protects it."""

    def __init__(self) -> None:
        self._entries: dict[Repetition, list[Entry]] = {}
        self._discarded: list[PushPullHandle] = []

    def __contains__(self, call: Repetition) -> bool:
        return call in self._entries

    def remember(self, session: Session, call: Repetition, sums: Sequence[PushPullHandle]) -> None:
        """Let the repetitions of a call that has started ``sums`` be sent early, if they may."""
        entries = [entry for handle in sums for entry in handle.entries]
        if not session.elastic and all(entry.coder is None for entry in entries):
            self._entries[call] = entries

    def forget(self) -> None:
        """Forget all calls. All ranks must do so between the same two calls."""
        self._entries.clear()

    def discard(
        self, session: Session, calls: Iterable[Repetition], own: Sequence[PushPullHandle]
    ) -> None:
        """Complete the sums of the calls that any rank has sent early. It has started ``own``."""
        started = {entry for handle in own for entry in handle.entries}
        for entry in {entry for call in calls for entry in self._entries[call]} - started:
            entry.submit(session, None, Discard(), HIGHEST_PRIORITY)
        with contextlib.suppress(GradsumError):  # the next call reports a failed job
            # Polling returns the buffers of a finished sum to their pools.
            self._discarded = [handle for handle in self._discarded if not handle.poll()]
        self._discarded += own
