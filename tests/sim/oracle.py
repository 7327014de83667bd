"""The oracle: payloads that show how often each rank was counted, and checks of every element.

Worker w pushes 4**w in even elements and, in odd ones, the version and the element's place by
turns. In base 4 the even elements of a sum have digit w = how often rank w was counted: 0 is lost,
2 is double. The odd ones show a mix of versions, or bytes in the wrong place. All of it is exact in
every dtype used here for up to 5 ranks.
"""

from __future__ import annotations

from itertools import combinations
from typing import Any

import numpy as np

from gradsum.proto import kernels
from gradsum.proto.codings.names import form_of
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol.transfers import Op

Array = np.ndarray[Any, Any]
PLACES = 61
VARIED = "varied "
"""Begins the names of tensors whose numbers fill all fields of a condensed payload."""


class Violation(AssertionError):
    """The service returned a wrong sum, or an answer that contradicts what was pushed."""


def is_condensed(payload) -> bool:
    """Whether a received payload is one that the kernels expand."""
    return kernels.native is not None and type(payload) is kernels.native.Condensed


def payload(spec: TensorSpec, key: int, rank: int, version: int) -> Array:
    """What ``rank`` pushes of this tensor in this version."""
    place = np.arange(spec.elements)
    values = np.where(
        place % 2 == 0, 4**rank, np.where(place % 4 == 1, version, (7 * place + key) % PLACES)
    )
    if spec.name.startswith(VARIED):
        values = _vary(values, spec, key, rank, version)
    return values.astype(spec.dtype)


def _vary(values: Array, spec: TensorSpec, key: int, rank: int, version: int) -> Array:
    """Scale the odd elements alike on all ranks, and clear rows. Sums of 4 ranks stay exact."""
    rng, count = np.random.default_rng((key, version)), values.size // 2
    factors = rng.choice((-1, 1), count)
    if spec.wire != "bfloat16":
        factors *= rng.integers(1, 1 << rng.choice((1, 8, 15)), count)
    if "float" in spec.wire:
        spread = rng.choice((1, 4, 60))
        factors = np.ldexp(factors, rng.integers(-spread, spread, count))
    values = values.astype(float)
    values[1::2] *= factors
    stretch = rng.choice((64, 200, 3_000))  # elements that are cleared together
    on_all, on_one = ((0.0, 0.0), (0.5, 0.3), (0.9, 0.0))[(key + version) % 3]
    draws = rng.random((rank + 2, values.size // stretch + 1))
    is_zero = (draws[0] < on_all) | (draws[-1] < on_one)
    values[is_zero.repeat(stretch)[: values.size]] = 0
    return values


def encoded(spec: TensorSpec, values: Array) -> bytearray:
    """The bytes to push. Codings used here lose nothing of so few numbers."""
    if spec.wire == "bfloat16":
        return bytearray(values.view("<u2")[1::2].tobytes())
    form = form_of(spec.wire)
    if form is None:
        return bytearray(values.tobytes())
    blocks = np.zeros((-(-values.size // form.coding.block), form.coding.block), "f4")
    blocks.reshape(-1)[: values.size] = values
    return bytearray(form.coding.encode(blocks, 0).tobytes())


def decoded(spec: TensorSpec, offset: int, payload: memoryview) -> tuple[int, Array]:
    """The numbers of a sum, and the place of the first."""
    # As in a real sink, it stays condensed for recovery. But a pump would defer a larger copy.
    if is_condensed(payload) and len(payload) <= 64 << 10:
        kernels.native.copy(expanded := bytearray(len(payload)), 0, payload)
        payload = memoryview(expanded)
    if spec.wire == "bfloat16":
        return offset // 2, (np.frombuffer(payload, "<u2").astype("<u4") << 16).view("<f4")
    form = form_of(spec.wire)
    if form is None:
        numbers = np.frombuffer(payload, spec.wire) if payload.nbytes else np.empty(0)
        return offset // np.dtype(spec.wire).itemsize, numbers
    first = offset // form.coding.block_bytes * form.coding.block
    numbers = form.coding.read(np.frombuffer(payload, np.uint8)).reshape(-1)
    return first, numbers[: spec.elements - first]


def digits(value: float, ranks: int) -> list[int]:
    """How often each rank was counted in an even element of a sum."""
    return [int(value) // 4**rank % 4 for rank in range(ranks)]


class Box:
    """A Sink that keeps the sum as float64 and how many bytes were written, element by element."""

    average = False
    needs_completion = False

    def __init__(self, spec: TensorSpec) -> None:
        self.spec = spec
        self.values = np.full(spec.elements, np.nan)
        self.writes = np.zeros(spec.elements, dtype=int)
        self.members = np.zeros(spec.elements, dtype=int)
        self.calls = 0

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None:
        """Take a piece; see Sink."""
        self.calls += 1
        first, piece = decoded(self.spec, offset, payload)
        self.values[first : first + piece.size] = piece.astype(float) * 2.0**exponent
        self.writes[first : first + piece.size] += 1
        self.members[first : first + piece.size] = members

    def mark_complete(self) -> None:
        """Nothing is left to do; see Sink."""


class Oracle:
    """Knows who pushed what, and judges what comes back."""

    def __init__(self, ranks: int) -> None:
        self.ranks = ranks
        self.checked = 0
        self.killed: set[int] = set()
        self._seen: dict[tuple[int, int], dict[int, bytes]] = {}

    def judge(
        self, rank: int, op: Op, spec: TensorSpec, pushed: list[int], there: list[int]
    ) -> None:
        """An op of a reader is complete: ``there`` are the ranks that took part in the round,
        ``pushed`` those that were not ABSENT."""
        where = f"rank {rank}, tensor {spec.name!r}, version {op.version}"
        domain = spec.policy.domain(there) if spec.policy.kind == "sum" else [rank]
        least = max(1, sum(r not in self.killed for r in domain))
        if not least <= op.members <= len(domain):
            raise Violation(f"{where}: members {op.members}, not {least} to {len(domain)}")
        box = op.sink
        if not isinstance(box, Box):
            raise Violation(f"{where}: a reader without a sink")
        sure = [r for r in pushed if r not in self.killed]
        if not (bool(sure) <= op.present <= bool(pushed)):
            raise Violation(f"{where}: present {op.present}, but {pushed} pushed")
        if not op.present:
            if box.calls:
                raise Violation(f"{where}: a gradient that nobody pushed was written")
        elif len(sure) == len(pushed):
            self._values(where, rank, op, spec, pushed, box)
        else:
            alive = sum(r not in self.killed for r in domain)
            self._with_losses(where, rank, op, spec, pushed, box, alive)

    def _with_losses(
        self,
        where: str,
        rank: int,
        op: Op,
        spec: TensorSpec,
        pushed: list[int],
        box: Box,
        alive: int,
    ) -> None:
        """Killed ranks count once or not at all, slice by slice, and alike for all survivors."""
        sure = [r for r in pushed if r not in self.killed]
        if (box.writes > 1).any() or (sure and (box.writes != 1).any()):
            raise Violation(f"{where}: elements written {sorted(set(box.writes.tolist()))} times")
        maybe = [r for r in pushed if r in self.killed]
        given = {r: payload(spec, op.key, r, op.version).astype(float) for r in pushed}
        base = np.sum([given[r] for r in sure], axis=0) if sure else np.zeros(spec.elements)
        allowed = [
            base + sum(given[r] for r in chosen)
            for count in range(len(maybe) + 1)
            for chosen in combinations(maybe, count)
        ]
        seen = np.where(box.writes == 1, box.values, 0.0)
        wrong = np.flatnonzero(~np.any([seen == each for each in allowed], axis=0))
        if wrong.size:
            at = int(wrong[0])
            raise Violation(
                f"{where}: {wrong.size} of {seen.size} elements are no sum of {sure} and some of "
                f"{maybe}, first [{at}] = {seen[at]}, digits {digits(seen[at], self.ranks)}"
            )
        if spec.policy.kind == "sum":
            counted = sum(seen[::2].astype(int) // 4**r % 4 for r in maybe)
            too_few = (box.writes[::2] > 0) & (box.members[::2] < alive + counted)
            if too_few.any():
                at = 2 * int(too_few.argmax())
                raise Violation(f"{where}: [{at}] = {seen[at]} divided by {box.members[at]}")
        self._same(where, rank, op, box)

    def _values(
        self, where: str, rank: int, op: Op, spec: TensorSpec, pushed: list[int], box: Box
    ) -> None:
        if (box.writes != 1).any():
            raise Violation(f"{where}: elements written {sorted(set(box.writes.tolist()))} times")
        want = np.sum([payload(spec, op.key, r, op.version).astype(float) for r in pushed], axis=0)
        wrong = np.flatnonzero(box.values != want)
        if wrong.size:
            at = int(wrong[0])
            raise Violation(
                f"{where}: {wrong.size} of {want.size} elements differ, first [{at}] = "
                f"{box.values[at]} for {want[at]}, digits {digits(box.values[at], self.ranks)}"
            )
        self._same(where, rank, op, box)

    def _same(self, where: str, rank: int, op: Op, box: Box) -> None:
        """All that live hold the same bits; what only killed ranks have had may be summed anew."""
        seen = self._seen.setdefault((op.key, op.version), {})
        seen[rank] = box.values.tobytes()
        for other in seen.keys() - self.killed:
            if seen[other] != seen[rank]:
                raise Violation(f"{where}: differs from what rank {other} received")
        self.checked += 1
