"""Compares the fingerprints that workers report of parameters which should be equal.

- A fingerprint is compared with the first one of the same parameter at the same point. Nothing
  waits for a rank that does not report, and a lost report only postpones the finding.
- A difference is fatal if a worker asks for that, or if the measures of both ranks make it certain
  (rounding.py). Of the others, only each model's first is reported.
- Learning rates, optimizer states and the owners of data are compared in the same way.
- Nothing is journaled: drift persists, so a restarted coordinator finds it at the next point.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from typing import Final, NamedTuple

from gradsum.proto.control import Drift, Fingerprints, Outcome
from gradsum.proto.limits import MAX_NAME
from gradsum.proto.rounding import DRIFT_HINT, SEPARATOR, Verdict, decode_measure, judge_difference

MAX_KEPT: Final = 65_536
"""Fingerprints that a job keeps for comparison. The oldest are dropped."""

MAX_EXTRA: Final = 1 << 19
"""Further ones for a model whose fingerprints fill many messages. If one rank's did not fit, each
would be dropped just before that of the next rank arrives."""

_DATA_HINT: Final = (
    "likely causes are a DistributedSampler or dist.get_rank(), which see only one node after "
    "init_node_group(), or one seed for the data of all ranks; use gradsum.ElasticSampler with "
    "state.batches(), or divide the data by gradsum.rank(); if nodes are meant to have the same "
    "data, set GRADSUM_DRIFT=off"
)
_RATES_HINT: Final = (
    "likely causes are a scheduler that is missing from the State, a rate computed from the job's "
    "size at the start, or a scheduler that follows a local metric: buffers and torch.distributed "
    "stay within a node, so average the metric with gradsum.push_pull()"
)
_STATE_HINT: Final = (
    "likely causes are an optimizer that is missing from the State or was created again, a "
    "checkpoint that only some ranks have loaded, or other options, clipping or loss scales"
)


class _Report(NamedTuple):
    rank: int
    checksum: int
    writes: int
    measure: str


class DriftDetector:
    """Finds the parameters whose replicas differ, in the reports of one job."""

    def __init__(self) -> None:
        self._first: OrderedDict[int, _Report] = OrderedDict()  # by hash, since keys may be long
        self._drifted: set[int] = set()
        self._latest: dict[int, tuple[int, int]] = {}  # by rank: a point, and its fingerprints
        self._extra = 0
        self._has_failed = False

    def compare(self, rank: int, message: Fingerprints) -> Drift | None:
        """Record a rank's fingerprints, and return the difference that they reveal, if any."""
        if self._has_failed:
            return None
        different: dict[bool, list[tuple[str, _Report, _Report]]] = {False: [], True: []}
        for name, description, checksum, writes in message.parameters:
            part, _, measure = description.partition(SEPARATOR)
            key = hash((message.point, name, part))
            if (first := self._first.get(key)) is not None and first.checksum == checksum:
                continue
            own = _Report(rank, checksum, writes, measure)
            low, high = sorted((self._first.setdefault(key, own), own))
            if not _is_drift(low, high):
                continue
            verdict = judge_difference(decode_measure(low.measure), decode_measure(high.measure))
            if verdict is not Verdict.ROUNDING:
                is_fatal = message.fatal or verdict is Verdict.CERTAIN
                different[is_fatal].append((name[:MAX_NAME], low, high))
        self._forget_oldest(rank, message)
        if different[True]:
            self._has_failed = True
            return _describe(message, different[True])._replace(fatal=True)
        model = hash(message.model)
        if not different[False] or model in self._drifted or len(self._drifted) >= MAX_KEPT:
            return None
        self._drifted.add(model)
        return _describe(message, different[False])

    def _forget_oldest(self, rank: int, message: Fingerprints) -> None:
        point, count = self._latest.get(rank, (0, 0))
        count = count if point == hash(message.point) else 0
        self._latest[rank] = hash(message.point), count + len(message.parameters)
        self._extra = min(max(self._extra, 2 * count), MAX_EXTRA)  # a rank may be a point ahead
        while len(self._first) > MAX_KEPT + self._extra:
            self._first.popitem(last=False)


def _describe(message: Fingerprints, different: list[tuple[str, _Report, _Report]]) -> Drift:
    """Return the warning for pairs of reports that differ."""
    name, low, high = different[0]
    ranks = f"ranks {low.rank} and {high.rank}"
    step = f"step {message.step}"
    match message.model:
        case Outcome.DATA:
            text = f"{ranks} train on the same data: their models had identical {name}"
            return Drift(text, name, _DATA_HINT, False)
        case Outcome.RATES:
            one, other = (_decode_rate(report.checksum) for report in (low, high))
            when = f"in {step}: {name} has {one:.7g} and {other:.7g}" if name else f"before {step}"
            return Drift(f"learning rates differ between {ranks} {when}", name, _RATES_HINT, False)
        case Outcome.STATE:
            text = f"optimizer states differ between {ranks} after {step}: {name}"
            return Drift(text, name, _STATE_HINT, False)
    text = f"replicas have drifted apart: parameter {name!r} differs between {ranks} after {step}"
    if others := [repr(other) for other, _, _ in different[1:]]:
        listed = ", ".join(others[:3]) + (", ..." if len(others) > 3 else "")
        text += f", as well as {len(others)} more ({listed})"
    return Drift(text, name, DRIFT_HINT, False)


def _decode_rate(bits: int) -> float:
    return float(struct.unpack(">d", (bits % 2**64).to_bytes(8))[0])


def _is_drift(low: _Report, high: _Report) -> bool:
    """Return whether the reports of two ranks differ without a reason.

    After its last step, rank 0 alone often loads the best checkpoint or converts the model. If all
    ranks do, some may have reported before that, when the garbage collector freed their wrapper.
    """
    return low.rank != high.rank and low.checksum != high.checksum and low.writes == high.writes
