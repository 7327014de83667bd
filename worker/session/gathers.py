"""Gathers and barriers through the coordinator."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from gradsum.errors import UsageError
from gradsum.proto import control
from gradsum.proto.codec import pack, unpack
from gradsum.proto.limits import MAX_GATHER
from gradsum.worker.interfaces import Wait
from gradsum.worker.session.call_rules import CallRules
from gradsum.worker.session.lifetime import Lifetime
from gradsum.worker.session.message_sizes import fit_tag, require_sendable
from gradsum.worker.session.requests import Requests
from gradsum.worker.session.waits import Waits


class Gathers:
    """Collects small values from all ranks. See worker/interfaces.py for the methods.

    Attributes:
        turns: The number of calls with each tag, by which the ranks' calls are matched.
    """

    def __init__(
        self, lifetime: Lifetime, requests: Requests, rules: CallRules, waits: Waits
    ) -> None:
        self._lifetime = lifetime
        self._job = lifetime.job
        self._requests = requests
        self._rules = rules
        self._waits = waits
        self._lock = threading.Lock()
        self.turns: dict[str, int] = {}

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        tag = fit_tag(tag)
        answer = self.gather_async(tag, value)
        what = "gradsum.barrier()" if tag == "barrier" else f"the gather {tag!r}"
        with self._waits.record(Wait(what, self._job.ranks, ("gather", tag, self.turns[tag]))):
            return answer(self._lifetime.settings.stall_timeout)

    def gather_async(self, tag: str, value: Any) -> Callable[[float], dict[int, Any]]:
        self._lifetime.check()
        tag = fit_tag(tag)
        self._rules.require_may_gather(tag)
        packed = pack(value)
        if len(packed) > MAX_GATHER:
            raise UsageError(
                f"the value for gather {tag!r} has {len(packed)} bytes, limit {MAX_GATHER}",
                hint="use shorter names, and send large values with broadcast_object()",
            )
        # A refused call must not take a turn, or this rank's later ones would meet no others.
        require_sendable(control.Gather(0, tag, 0, b""), f"gather {tag!r}")
        with self._lock:
            turn = self.turns[tag] = self.turns.get(tag, 0) + 1
        future = self._requests.send(control.Gather(0, tag, turn, packed), f"gather {tag!r}")

        def answer(limit: float) -> dict[int, Any]:
            values = self._requests.wait_for_reply(future, limit)
            self._job.gathered = tuple(values)
            return {rank: unpack(raw, tuple_keys=True) for rank, raw in values.items()}

        return answer

    def barrier(self) -> None:
        """Block until all ranks have reached the barrier. Do nothing on a rank not yet admitted."""
        self._lifetime.check()
        if not self._job.outside and self._rules.solo is None:
            self.gather("barrier", None)

    def counters(self) -> dict[str, int]:
        with self._lock:
            turns = {f"gather {tag}": turn for tag, turn in self.turns.items()}
        return turns | self._job.step_gate.counters()

    def raise_counters(self, theirs: dict[str, int]) -> None:
        self._job.step_gate.raise_counters(theirs)
        with self._lock:
            for name, turn in theirs.items():
                if (tag := name.removeprefix("gather ")) != name:
                    self.turns[tag] = max(self.turns.get(tag, 0), turn)
