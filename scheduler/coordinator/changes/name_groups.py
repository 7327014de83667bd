"""Name groups: sets of tensor names that all ranks must share, such as an optimizer's parameters.

- A turn is one registration of a group. The n-th turn of each rank is compared with the n-th of the
  others, so that parameters added later are compared too.
- A turn ends with the request that is marked last.
- A rank that joins a running job first repeats turns that were compared before; these are skipped.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import Final

from gradsum.errors import MismatchError

SHOWN: Final = 5  # missing names listed per rank in an error


class NameGroups:
    """Checks that all ranks register the same tensor names for a group, such as an optimizer."""

    def __init__(self) -> None:
        self._turns: dict[str, dict[int, list[frozenset[str]]]] = {}  # ended, not compared yet
        self._parts: dict[tuple[int, str], set[str]] = {}  # turns that have not ended
        self._equal: dict[str, int] = {}
        self._ahead: dict[int, dict[str, int]] = {}  # of ranks that joined later: turns missed

    @property
    def equal(self) -> Mapping[str, int]:
        """The number of registrations, by group, that have matched on all ranks."""
        return self._equal

    def joined_late(self, rank: int) -> bool:
        """Return whether ``rank`` joined after the job had started."""
        return rank in self._ahead

    def admit(self, rank: int) -> None:
        """Exempt a rank that joins a running job from the tensor name checks already completed."""
        self._ahead[rank] = dict(self._equal)
        for turns in self._turns.values():
            turns.pop(rank, None)
        for part in [part for part in self._parts if part[0] == rank]:
            del self._parts[part]

    def restore(self, equal: Mapping[str, int], late: Iterable[int]) -> None:
        """Restore the comparison progress after replaying the journal's registrations.

        ``equal`` counts matched registrations by group, and ``late`` lists the late-joining ranks.
        """
        self._equal = dict(equal)
        self._ahead = {rank: {} for rank in late}
        for group, done in equal.items():
            turns = self._turns.setdefault(group, {})
            for rank, missed in self._ahead.items():
                missed[group] = max(0, done - len(turns.get(rank, ())))
            for names in turns.values():
                del names[:done]

    def add(self, rank: int, group: str, names: Iterable[str], *, last: bool) -> None:
        """Add tensor names to a rank's registration of ``group``. ``last`` completes it."""
        part = self._parts.setdefault((rank, group), set())
        part.update(names)
        if not last:
            return
        del self._parts[rank, group]
        turns = self._turns.setdefault(group, {}).setdefault(rank, [])
        missed = self._ahead.get(rank, {})
        if missed.get(group, 0):
            missed[group] -= 1
        else:
            turns.append(frozenset(part))

    def abandon(self, rank: int, group: str) -> None:
        """Discard a rank's incomplete registration of ``group``."""
        self._parts.pop((rank, group), None)

    def compare(self, active: Set[int]) -> MismatchError | None:
        """Return an error if the ``active`` ranks registered different names, else None."""
        for group, turns in self._turns.items():
            if not active or not active <= turns.keys():
                continue
            ended = min(len(turns[rank]) for rank in active)
            for turn in range(ended):
                sets = {rank: turns[rank][turn] for rank in sorted(active)}
                if len(set(sets.values())) > 1:
                    return _difference(group, sets)
            self._equal[group] = self._equal.get(group, 0) + ended
            for names in turns.values():
                del names[:ended]  # equal turns are not compared again
        return None


def _difference(group: str, sets: dict[int, frozenset[str]]) -> MismatchError:
    every = frozenset().union(*sets.values())
    lacks = {rank: sorted(every - names) for rank, names in sets.items()}
    first = min(name for names in lacks.values() for name in names)
    parts = [
        f"rank {rank} is missing {', '.join(map(repr, names[:SHOWN]))}"
        + (f" and {len(names) - SHOWN} more" if len(names) > SHOWN else "")
        for rank, names in lacks.items()
        if names
    ]
    return MismatchError(
        f"ranks registered different sets of tensors in {group!r}: {'; '.join(parts)}",
        tensor=first,
        hint="build the same model and wrap the same parameters on every rank",
    )
