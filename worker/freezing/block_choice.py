"""Chooses whether a freezer's blocks are a wrapper's children or the layers of its backbone."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.nn import Module

from gradsum.worker.freezing.behavior import Behavior
from gradsum.worker.freezing.prefix import Prefix
from gradsum.worker.freezing.rule import Rule, Schedule, find_largest_count
from gradsum.worker.model_parallel.blocks import find_blocks, find_candidates, report_choice


class BlockChoice:
    """The blocks of one freezer. A schedule whose counts fit a wrapper's children refers to those.

    Attributes:
        initial: The prefix to freeze, unless a saved state refers to the other one.
        outer: The prefix of the wrapper's children, or the only one.
        inner: The prefix of the backbone's layers, if there is a choice.
    """

    def __init__(
        self, model: Module, path: str | None, schedule: Schedule, behavior: Behavior
    ) -> None:
        self._behavior, count = behavior, find_largest_count(schedule)
        self._has_counts = count > 0
        self.inner: Prefix | None = None
        if path is not None:
            self.initial = self.outer = Prefix(model, path, behavior)
        else:
            candidates = find_candidates(model)
            self.initial = self.outer = Prefix(model, candidates.outer, behavior)
            if candidates.inner != candidates.outer and not 0 < count <= self.outer.limit:
                if any(
                    p.requires_grad for p in find_blocks(model, candidates.inner)[1].parameters()
                ):
                    self.inner = Prefix(model, candidates.inner, behavior)
                    if count or not behavior.is_legacy:  # 0.2 refused such counts
                        self.initial = self.inner
            if not behavior.is_legacy:
                report_choice(model, self.initial.path, candidates)
        self._squares = [0.0] * len(self.outer.blocks)

    def label_state(self, prefix: Prefix) -> dict[str, str]:
        """Return the entries that a state needs if its number of blocks fits both prefixes."""
        is_ambiguous = prefix is self.inner and len(prefix.blocks) == len(self.outer.blocks)
        return {"blocks": prefix.path} if is_ambiguous else {}

    def find_saved(self, state: Mapping[str, Any]) -> Prefix | None:
        """Return the prefix whose blocks a saved state counts, or None."""
        count = len(state["squares"])
        if count == len(self.outer.blocks) and not (self.inner and "blocks" in state):
            return self.outer
        return self.inner if self.inner and count == len(self.inner.blocks) else None

    def list_compared(self, prefix: Prefix) -> list[Module]:
        """Return the wrapper's children, for as long as freezing those would give the same run."""
        is_open = prefix is self.inner and not prefix.length and not self._has_counts
        return self.outer.blocks if is_open else []

    def add_norms(self, squares: Sequence[float]) -> None:
        """Record the squared gradient norms of ``list_compared()``."""
        for index, square in enumerate(squares):
            self._squares[index] += square

    def compare_decision(
        self, prefix: Prefix, frozen: int, step: int, make_rule: Callable[[int, int], Rule]
    ) -> None:
        """Warn if the decision to freeze ``frozen`` blocks is the first that differs from 0.2."""
        if children := self.list_compared(prefix):
            earlier = make_rule(len(children), self.outer.limit).decide(step, 0, self._squares)
            self._squares = [0.0] * len(children)
            if frozen or earlier:
                self._behavior.report_change(
                    f"AutoFreeze freezes {frozen} of the {len(prefix.blocks)} layers in "
                    f"blocks={prefix.path!r} after step {step}",
                    f"froze only whole modules of blocks={self.outer.path!r}",
                )
