"""The last step boundary of a State's loop, as a state dict."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.boundary import Boundary
from gradsum.worker.elastic.feeds import Source
from gradsum.worker.elastic.rescue import Position
from gradsum.worker.elastic.schedulers import read_plain_state
from gradsum.worker.elastic.schedules import Schedules
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.parts import Parts, Stateful

_LOG = logging.getLogger("gradsum.worker")


@dataclass
class Saved:
    """Stands in for a part whose state dict was taken earlier."""

    state: Any

    def state_dict(self) -> Any:
        return self.state

    def load_state_dict(self, state_dict: Any) -> None:
        self.state = state_dict


class LoopBoundary:
    """Connects a ``Boundary`` to a State.

    Args:
        settle: Returns the State's other parts as a checkpoint counts them now, and whether a
            loader is being iterated.
        describe: Returns the state dict of such a result, given earlier state dicts of the
            schedulers that are no parts.
        is_ending_epoch: Returns whether the body of an epoch is running, and has no step left.
    """

    def __init__(
        self,
        client: Client,
        trained: Parts,
        settle: Callable[[], tuple[dict[str, Any], bool]],
        describe: Callable[[dict[str, Any], bool, dict[str, Any]], dict[str, Any]],
        is_ending_epoch: Callable[[], bool],
        schedules: Schedules,
    ) -> None:
        self._schedules = schedules
        self.is_ending_epoch = is_ending_epoch
        self._client, self._settle, self._describe = client, settle, describe
        self._boundary = Boundary(client, trained, self._read_values)
        self._mid_epoch = False
        self._collective = ""  # the name of a part that gathers its state dict

    @property
    def has_stepped(self) -> bool:
        """Whether ``show`` has to count the running step as complete."""
        return self._boundary.has_stepped

    def _read_values(self) -> dict[str, Any]:
        parts, _ = self._settle()
        schedulers = self._schedules.list_schedulers()
        return {name: read_plain_state(each) for name, each in schedulers.items()} | {
            name: self._read_state(name, part) if _has_state_dict(part) else part
            for name, part in parts.items()
            if not isinstance(part, torch.amp.GradScaler)  # which would wait for its device
        }

    def _read_state(self, name: str, part: Stateful) -> Any:
        """Return a part's state dict, unless that has turned out to be a collective.

        A node's ranks make the first record together, but may stop recording at different steps.
        """
        if not self._collective:
            before = self._count_collectives()
            state = part.state_dict()
            if self._count_collectives() == before:
                return state
            self._collective = name
        raise UsageError(
            f"state.{self._collective}.state_dict() calls a collective, so it cannot run in each "
            "step",
            hint="return this rank's own values from it",
        )

    def _count_collectives(self) -> int:
        node = self._client.features.find(Node)
        if node is None or node.size == 1:
            return 0
        # This imports torch.distributed's bindings, which a plain optimizer must not need.
        from gradsum.worker.compat.c10d import count_collectives, list_process_groups

        return sum(map(count_collectives, list_process_groups()))

    def record(self) -> None:
        """Note that this is a step boundary."""
        self._mid_epoch = self._settle()[1]
        self._boundary.record()

    @contextmanager
    def show(self) -> Iterator[tuple[Position, dict[str, Any]]]:
        """Yield the position and the state dict of the boundary that can be saved."""
        parts, mid_epoch = self._settle()
        if self.has_stepped:
            extras = {name: part for name, part in parts.items() if name != "epoch"}
            with self._boundary.complete(extras | self._schedules.list_schedulers()):
                text = "step %d counts as complete, but the script has not run its end"
                _LOG.warning(text, parts["step"] - 1)
                yield _locate(parts), self._describe(parts, mid_epoch, {})
            return
        with self._boundary.rewind() as values:
            for name in values.keys() & parts.keys():
                parts[name] = Saved(values[name]) if _has_state_dict(parts[name]) else values[name]
            yield _locate(parts), self._describe(parts, self._mid_epoch, values)


def _has_state_dict(part: object) -> bool:
    """Return whether a part is kept as a state dict. That of a stream would open it."""
    return isinstance(part, Stateful) and not isinstance(part, Source)


def _locate(parts: dict[str, Any]) -> Position:
    return int(parts["step"]), int(parts["epoch"])
