"""Compares the fingerprints that workers report of parameters which should be equal.

- A fingerprint is compared with the first one of the same parameter at the same point. Nothing
  waits for a rank that does not report, and a lost report only postpones the finding.
- Each model's first difference is the only one that is reported.
- Learning rates, optimizer states and the owners of data are compared in the same way.
- Nothing is journaled: drift persists, so a restarted coordinator finds it at the next point.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from typing import Final, NamedTuple

from gradsum.proto.control import Drift, Fingerprints, Outcome
from gradsum.proto.limits import MAX_NAME

MAX_KEPT: Final = 65_536
"""Fingerprints that a job keeps for comparison. The oldest are dropped."""

MAX_EXTRA: Final = 1 << 19
"""Further ones for a model whose fingerprints fill many messages. If one rank's did not fit, each
would be dropped just before that of the next rank arrives."""

_HINT: Final = (
    "likely causes are an optimizer that is not wrapped, a parameter that was unfrozen after the "
    "model was wrapped (as by peft's disable_adapter()), nn.Embedding(max_norm=), weights that "
    "were not broadcast, a write that only some ranks make or, after a join, other code or an "
    "object that is missing from the State; if ranks are meant to differ, list "
    "the parameter in model._ddp_params_and_buffers_to_ignore or set GRADSUM_DRIFT=off"
)
_DATA_HINT: Final = (
    "likely causes are a DistributedSampler or dist.get_rank(), which see only one node after "
    "init_node_group(), or one seed for the data of all ranks; use gradsum.ElasticSampler with "
    "state.batches(), or divide the data by gradsum.rank()"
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


class DriftDetector:
    """Finds the parameters whose replicas differ, in the reports of one job."""

    def __init__(self) -> None:
        self._first: OrderedDict[int, _Report] = OrderedDict()  # by hash, since keys may be long
        self._drifted: set[int] = set()
        self._latest: dict[int, tuple[int, int]] = {}  # by rank: a point, and its fingerprints
        self._extra = 0

    def compare(self, rank: int, message: Fingerprints) -> Drift | None:
        """Record a rank's fingerprints, and return the difference that they reveal, if any."""
        model = hash(message.model)
        if model in self._drifted or len(self._drifted) >= MAX_KEPT:
            return None
        different: list[tuple[str, int]] = []
        for name, part, checksum, writes in message.parameters:
            key = hash((message.point, name, part))
            if (first := self._first.get(key)) is not None and first.checksum == checksum:
                continue
            own = _Report(rank, checksum, writes)
            first = self._first.setdefault(key, own)
            if _is_drift(*sorted((first, own))):
                if found := _describe_outcome(message, name[:MAX_NAME], *sorted((first, own))):
                    self._drifted.add(model)
                    return found
                different.append((name, first.rank))
        point, count = self._latest.get(rank, (0, 0))
        count = count if point == hash(message.point) else 0
        self._latest[rank] = hash(message.point), count + len(message.parameters)
        self._extra = min(max(self._extra, 2 * count), MAX_EXTRA)  # a rank may be a point ahead
        while len(self._first) > MAX_KEPT + self._extra:
            self._first.popitem(last=False)
        if not different:
            return None
        self._drifted.add(model)
        names = [name[:MAX_NAME] for name, _ in different]
        low, high = sorted((rank, different[0][1]))
        text = (
            f"replicas have drifted apart: parameter {names[0]!r} differs between ranks {low} and "
            f"{high} after step {message.step}"
        )
        if len(names) > 1:
            listed = ", ".join(map(repr, names[1:4])) + (", ..." if len(names) > 4 else "")
            text += f", as well as {len(names) - 1} more ({listed})"
        return Drift(text, names[0], _HINT, message.fatal)


def _describe_outcome(
    message: Fingerprints, name: str, low: _Report, high: _Report
) -> Drift | None:
    """Return the warning for two reports that differ, or None if they are about weights."""
    ranks, step = f"ranks {low.rank} and {high.rank}", f"step {message.step}"
    match message.model:
        case Outcome.DATA:
            text = f"{ranks} train on the same data: their models had identical {name}"
            return Drift(text, name, _DATA_HINT, message.fatal)
        case Outcome.RATES:
            one, other = (_decode_rate(report.checksum) for report in (low, high))
            when = f"in {step}: {name} has {one} and {other}" if name else f"before {step}"
            text = f"learning rates differ between {ranks} {when}"
            return Drift(text, name, _RATES_HINT, message.fatal)
        case Outcome.STATE:
            text = f"optimizer states differ between {ranks} after {step}: {name}"
            return Drift(text, name, _STATE_HINT, message.fatal)
    return None


def _decode_rate(bits: int) -> float:
    return float(struct.unpack(">d", (bits % 2**64).to_bytes(8))[0])


def _is_drift(low: _Report, high: _Report) -> bool:
    """Return whether the reports of two ranks differ without a reason.

    After its last step, rank 0 alone often loads the best checkpoint or converts the model. If all
    ranks do, some may have reported before that, when the garbage collector freed their wrapper.
    """
    return low.rank != high.rank and low.checksum != high.checksum and low.writes == high.writes
