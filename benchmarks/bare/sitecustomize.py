"""Removes what only failures need from gradsum, to measure its cost (``benchmarks compare``).

Python imports a module with this name at startup if its folder is on the path. Without these parts
flight recorders log nothing, servers do not detect duplicate pushes, and workers do not keep sums
until they are stable. Servers still keep sums for repeated requests, since they send from that
memory.
"""

from __future__ import annotations

from typing import Any

from gradsum.server.network import recorder as serving
from gradsum.server.protocol.slot import Slot, Verdict
from gradsum.worker.network import recorder as working
from gradsum.worker.protocol.receiver import Receiver
from gradsum.worker.protocol.rounds import UnitRound

_finish = Receiver.finish


def _forget(self: Receiver, round_: UnitRound, now: float) -> None:
    _finish(self, round_, now)
    if round_.stream.last is round_:
        round_.release()
        round_.stream.last, round_.stream.ack_due = None, float("inf")


def _replace(owner: type[Any], name: str, function: Any) -> None:
    if not hasattr(owner, name):  # python would only print another exception, and go on
        raise SystemExit(f"{__file__}: {owner.__qualname__} has no {name!r} any more")
    setattr(owner, name, function)


for recorder in (serving.Recorder, working.Recorder):
    _replace(recorder, "saw", lambda *_: None)
_replace(Slot, "judge", lambda *_: Verdict.COUNTED)
_replace(Receiver, "finish", _forget)
