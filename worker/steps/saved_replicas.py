"""Compares the replicas of the summed parameters at once, where the ranks wait for each other.

One gather of digests suffices if the bits are equal. Otherwise, one rank for each digest sends its
measures. Every rank takes part whatever its settings are, and a lost rank is left out.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any, Final

import torch

from gradsum.errors import MismatchError, StallTimeout
from gradsum.proto.rounding import DRIFT_HINT, Measure, Verdict, judge_difference
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import compute_checksums, digest_checksums
from gradsum.worker.compat.ddp import is_ignored_by_ddp
from gradsum.worker.compat.modules import plain_name
from gradsum.worker.polling import poll
from gradsum.worker.steps.drift import describe_part, is_replica
from gradsum.worker.steps.measures import Measures
from gradsum.worker.steps.summed import Replicas, find_own, find_summed
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.anchors import list_tables
from gradsum.worker.tensors.checksums import can_checksum
from gradsum.worker.tensors.holders import Named, find_holders

_PER_GATHER: Final = 160  # parameters, whose names and measures have to fit a gather
_MAX_NAME: Final = 72  # characters


def require_equal_replicas(client: Client, models: Iterable[torch.nn.Module]) -> None:
    """Raise MismatchError on all ranks if models that are to be saved have drifted. Collective."""
    difference = find_drift(client, "replicas to save", models)
    client.features.get(Replicas).have_drifted = bool(difference)
    if difference:
        raise MismatchError(f"nothing is saved, since {difference}", hint=DRIFT_HINT)


def find_drift(client: Client, tag: str, models: Iterable[torch.nn.Module]) -> str:
    """Describe a difference that is certain, or return "". All ranks get the same result."""
    session, setting = client.session, client.session.settings.drift
    if session.alone or session.outside:
        return ""
    groups = _group_replicas(client, models) if setting in ("auto", "error") else {}
    checksums = {key: compute_checksums(client, named) for key, named in groups.items()}
    own = {key: (digest_checksums(each), len(each)) for key, each in checksums.items()}
    speakers: dict[str, dict[bytes, int]] = {}  # the first rank for each group and digest
    sizes = {}
    for rank, digests in sorted(session.gather(tag, own).items()):
        for key, (digest, size) in digests.items():
            speakers.setdefault(key, {}).setdefault(digest, rank)
            sizes[key] = size
    for key, ranks in speakers.items():
        for start in range(0, sizes[key] if len(ranks) > 1 else 0, _PER_GATHER):
            rows = []
            if session.rank in ranks.values() and key in groups:
                chosen = slice(start, start + _PER_GATHER)
                rows = _describe_rows(client, groups[key][chosen], checksums[key][chosen])
            if found := _compare_rows(session.gather(tag, (rows, setting == "error"))):
                return found
    return ""


def _group_replicas(client: Client, models: Iterable[torch.nn.Module]) -> dict[str, Named]:
    """Return this rank's replicas, in groups whose keys are equal on the ranks that share them."""
    summed = find_summed(client) - {id(table.anchor) for table in list_tables()}
    by_id: dict[int, tuple[str, torch.Tensor]] = {}
    for model in models:
        summed.difference_update(*map(find_own, model.modules()))
        by_id |= {id(p): (plain_name(name), p) for name, p in model.named_parameters()}
    named = [(n, p) for n, p in by_id.values() if id(p) in summed and not is_ignored_by_ddp(p)]
    kinds: dict[object, list[tuple[str, torch.Tensor, str]]] = {}
    for (name, p), holders in zip(named, find_holders(p for _, p in named), strict=True):
        if is_replica(holders, client.session.rank) and can_checksum(local := to_local(p)):
            label = holders.label if holders else name
            kind = holders and holders.ranks, hasattr(p, "placements")
            kinds.setdefault(kind, []).append(
                (label, local, describe_part(name, p, local, holders))
            )
    groups = {}
    for members in kinds.values():
        parts = repr([(label, part) for label, _, part in members])
        key = hashlib.blake2b(parts.encode(), digest_size=16).hexdigest()
        groups[key] = [(label, local) for label, local, _ in members]
    return groups


def _describe_rows(client: Client, named: Named, checksums: list[int]) -> list[Any]:
    """Return the name, checksum and measure of each tensor."""
    tensors = dict(enumerate(tensor for _, tensor in named))
    measures = Measures(client.session, tensors, is_settled=True)
    if not any(measures.done() for _ in poll(client.session.settings.stall_timeout)):
        raise StallTimeout("the device did not measure the parameters")
    found = measures.read()
    return [
        (name[-_MAX_NAME:], checksums[index], tuple(found.get(index, ())))
        for index, (name, _) in enumerate(named)
    ]


def _compare_rows(gathered: dict[int, Any]) -> str:
    is_exact = any(exact for _, exact in gathered.values())
    by_rank = {rank: rows for rank, (rows, _) in sorted(gathered.items()) if rows}
    first = min(by_rank, default=0)
    for rank, rows in by_rank.items():
        for (name, checksum, one), (_, theirs, other) in zip(by_rank[first], rows, strict=True):
            verdict = judge_difference(*(Measure(*m) if m else None for m in (one, other)))
            if checksum != theirs and (is_exact or verdict is Verdict.CERTAIN):
                return (
                    f"replicas have drifted apart: parameter {name!r} differs between ranks "
                    f"{first} and {rank}"
                )
    return ""
