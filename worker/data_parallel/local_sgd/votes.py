"""Votes: how ranks agree that weights were loaded, and that they are in the same round.

A rank cannot know whether the others have made the same write, and asking them would hang if they
have not. So it keeps the written values as a *proposal*. Before each round is sent or applied, all
ranks sum a small tensor with the hashes of their proposals. Only ranks with a proposal wait for
that sum: the others know that it is not unanimous. A rejected write counts as part of the delta.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

import torch

from gradsum.errors import MismatchError
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.data_parallel.local_sgd.replicas import (
    ReplicaGroup,
    copy_to_host,
    digest,
    widen,
)
from gradsum.worker.data_parallel.local_sgd.uncovered import UncoveredParameters
from gradsum.worker.steps.weights import WeightLoad
from gradsum.worker.tensors.wire_bytes import host_copy, wire_bytes

_HEADER: Final = 6
"""A ballot holds 1, the checksum, a fingerprint and three flags; then two hashes per parameter."""


class Votes:
    """Lets ranks agree on whether to adopt weights that were loaded during local SGD.

    Up to ``slots`` votes may be in flight. Each also compares the ``uncovered`` parameters.
    """

    def __init__(self, group: ReplicaGroup, slots: int, uncovered: UncoveredParameters) -> None:
        self.count = 0
        """Votes cast in this job."""
        self._group = group
        self._slots = slots
        self._uncovered = uncovered
        self._entries: dict[int, list[Entry]] = {}  # by number of parameters
        self._open: deque[tuple[int, int, int, Sum]] = deque()  # step, checksum, fingerprint
        self.clear()

    def clear(self) -> None:
        """Discard the weights that this rank has proposed as new global values."""
        self.proposals: dict[int, list[torch.Tensor]] = {}
        """A parameter's first and last proposal, so that a later edit does not hide a load."""
        self._added: list[int] = []
        self._flags = [False, False, False]

    def propose_load(self, load: WeightLoad, parameters: dict[int, torch.Tensor]) -> None:
        """Propose freshly loaded weights as the new global values in the next vote."""
        if not load.changed and self._flags[0]:
            return
        for index in load.indices:
            first = self.proposals.pop(index, [])[:1]
            self.proposals[index] = [*first, copy_to_host(parameters[index])]
        flags = (load.changed, load.replaced, load.replaced and load.announced)
        self._flags = [old or new for old, new in zip(self._flags, flags, strict=True)]

    def propose_added(self, index: int, parameter: torch.Tensor) -> None:
        """Propose a newly added parameter's current value as its initial global value."""
        self.proposals[index] = [copy_to_host(parameter)]
        self._added.append(index)

    def register(self, size: int) -> list[Entry]:
        """Register and return the tensors by which ranks agree on loads of ``size`` parameters."""
        if size not in self._entries:
            names = [f"vote on {size} parameters.{slot}" for slot in range(self._slots)]
            like = torch.empty(_HEADER + 2 * size, dtype=torch.int64, device="cpu")
            self._entries[size] = self._group.register(names, like)
        return self._entries[size]

    def cast(self, step: int, checksum: int, size: int) -> dict[int, torch.Tensor]:
        """Vote on the proposed weights, and return those accepted as new global values.

        ``checksum`` describes the training progress, and must be equal on all ranks.
        """
        if len(self._open) == self._slots:
            self._verify_oldest()
        fingerprint = self._uncovered.compute_fingerprint()
        own = [1, checksum, fingerprint, *self._flags] + [0] * (2 * size)
        for index, values in self.proposals.items():
            hashes = [digest(wire_bytes(host_copy(value))) for value in values]
            own[_HEADER + 2 * index : _HEADER + 2 * index + 2] = hashes[0], hashes[-1]
        ballot = torch.tensor(own, dtype=torch.int64, device="cpu")
        entry = self.register(size)[self.count % self._slots]
        self._open.append((step, checksum, fingerprint, self._start_sum(entry, ballot)))
        self.count += 1
        if not self.proposals:
            return {}
        self.verify()
        accepted = dict(self._tally(own, ballot.tolist()))
        self.clear()
        return accepted

    def _tally(self, own: list[int], total: list[int]) -> Iterator[tuple[int, torch.Tensor]]:
        voters, _, _, changed, replaced, announced = total[:_HEADER]
        equal = {
            index: value
            for index, values in self.proposals.items()
            for place, value in enumerate((values[0], values[-1]), _HEADER + 2 * index)
            if total[place] == voters * own[place]
        }
        mostly_equal = replaced == voters and 2 * len(equal) > len(self.proposals)
        for index, values in sorted(self.proposals.items()):
            if index in equal and (changed or index in self._added):
                yield index, equal[index]
            elif announced == voters or mostly_equal or index in self._added:
                yield index, self.average(index, values[-1])

    def average(self, index: int, value: torch.Tensor) -> torch.Tensor:
        """Return the mean of a tensor over the ranks that are still training.

        Each rank appends a 1 to the tensor, so that the sum also contains the divisor.
        """
        flat = torch.cat([value.flatten(), value.new_ones(1)]).to(widen(value.dtype))
        started = self._start_sum(self._group.register([f"loaded.{index}"], flat)[0], flat)
        started.handle.wait()
        return (started.finish()[:-1] / flat[-1]).view(value.shape)

    def _start_sum(self, entry: Entry, tensor: torch.Tensor) -> Sum:
        return entry.sum(
            self._group.session, tensor, tensor, average=False, priority=HIGHEST_PRIORITY
        )

    def verify(self, step: int | None = None) -> None:
        """Check that ranks reported the same training progress, or raise MismatchError.

        This waits for the checksums that were sent up to ``step``, by default for all of them.
        """
        while self._open and (step is None or self._open[0][0] <= step):
            self._verify_oldest()

    def _verify_oldest(self) -> None:
        step, checksum, fingerprint, started = self._open.popleft()
        started.handle.wait()
        voters, total, fingerprints = started.finish()[:3].tolist()
        if total != voters * checksum:
            raise MismatchError(
                f"rank {self._group.session.rank} synchronizes {self._group.name!r} after local "
                f"step {step}, but another rank is at another step or trains other parameters",
                hint="load checkpoints of the same step, and freeze the same parameters, on all "
                "ranks; to leave a parameter out on one rank, set its .grad to None",
            )
        if fingerprints != voters * fingerprint:
            self._uncovered.refuse_trained()

    def state_dict(self) -> dict[str, Any]:
        """Return the proposed weights that have not been voted on yet."""
        return {"proposals": dict(self.proposals), "added": list(self._added), "flags": self._flags}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the proposed weights from a checkpoint."""
        self.proposals = {i: [t.cpu() for t in saved] for i, saved in state["proposals"].items()}
        self._added, self._flags = list(state["added"]), state["flags"]
