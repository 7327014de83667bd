"""Decides whether a loop resumes a survivor's save or an earlier checkpoint, and says so."""

from __future__ import annotations

import contextlib
import enum
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gradsum import config
from gradsum.errors import ConfigError
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.settings.table import Settings
from gradsum.worker.elastic.lineage import Checkpoint, Position, is_related

_LOG = logging.getLogger("gradsum.worker")


class Kind(enum.StrEnum):
    """When a checkpoint was saved. Checkpoints store the values."""

    REGULAR = "regular"  # by the whole job, or a copy of that on another disk
    SURVIVOR = "survivor"  # after a failure, between two steps
    UNFINISHED = "unfinished"  # after a failure, before the end of a step's or epoch's body


class Policy(enum.IntEnum):
    """Which saves a job prefers, from the least careful choice to the most."""

    NEWEST = 0
    FINISHED = 1
    REGULAR = 2


class Save(NamedTuple):
    """A checkpoint of a loop.

    Attributes:
        is_readable: False if it is damaged, or has no State.
        host: Its machine, if a job has gathered it.
    """

    checkpoint: Checkpoint
    kind: Kind
    is_readable: bool
    host: str = ""

    @property
    def path(self) -> Path:
        return Path(self.checkpoint.path)

    @property
    def position(self) -> Position:
        return self.checkpoint.position

    def __str__(self) -> str:
        place = f"step {self.position[0]} in {self.path}"
        return f"{place} on {self.host}" if self.host else place


def find_policy(settings: Settings | None) -> Policy:
    """Return this rank's policy. ``settings`` is None in a process without a job."""
    if settings is None:
        names = {"GRADSUM_SURVIVOR_SAVES", config.CONFIG_VARIABLE} & os.environ.keys()
        settings = Settings()
        with contextlib.suppress(ConfigError):  # such a process does not fail for an invalid file
            settings = config.load({}, {name: os.environ[name] for name in names})
    if not settings.survivor_saves:
        return Policy.REGULAR
    if FAILOVER_VARIABLE in os.environ:
        return Policy.NEWEST
    return Policy.FINISHED


def find_newest(saves: Sequence[Save]) -> Save | None:
    """Return the latest readable save. At the same step, a regular one is best."""
    readable, kinds = [each for each in saves if each.is_readable], list(Kind)
    return max(readable, key=lambda each: (each.position, -kinds.index(each.kind)), default=None)


def select_saves(saves: Sequence[Save], policy: Policy) -> list[Save]:
    """Return those of a job's saves that its nodes may load, of which the newest then wins."""
    newest = find_newest(saves)
    kinds = {Kind.REGULAR} if policy == Policy.REGULAR else {Kind.REGULAR, Kind.SURVIVOR}
    preferred = [each for each in saves if each.kind in kinds]
    if newest is None or newest.kind in kinds:
        return preferred
    earlier = _list_related(preferred, newest)  # going back must not lead into another run
    if policy == Policy.NEWEST or (policy == Policy.FINISHED and not earlier):
        return [each for each in saves if each in preferred or each.position == newest.position]
    return [each for each in preferred if each in earlier or not each.is_readable]


def list_passed_over(saves: Sequence[Save], chosen: Save | None) -> list[Save]:
    """Return the saves that are ahead of the chosen one."""
    readable = [each for each in saves if each.is_readable]
    return [each for each in readable if chosen is None or each.position > chosen.position]


def explain_choice(saves: Sequence[Save], chosen: Save | None, policy: Policy) -> None:
    """Warn if a survivor's save is passed over, and if one is resumed."""
    skipped = find_newest(list_passed_over(saves, chosen))
    if skipped is not None and skipped.kind != Kind.REGULAR:
        reason = "within an unfinished iteration"
        if policy == Policy.REGULAR:
            reason = "after a failure, and GRADSUM_SURVIVOR_SAVES is 0"
        start = chosen or "the first step"
        _LOG.warning("going back to %s, since a survivor has saved %s %s", start, skipped, reason)
    if chosen is None or chosen.kind == Kind.REGULAR:
        return
    doubt = ""
    if chosen.kind == Kind.UNFINISHED:
        doubt = (
            f" within an unfinished iteration: step {chosen.position[0] - 1} counts as complete, "
            "but the script had not run all that follows it, such as a validation"
        )
    regular = find_newest([s for s in _list_related(saves, chosen) if s.kind == Kind.REGULAR])
    other = "begins anew, since there is no regular checkpoint"
    if regular is not None:
        other = f"resumes the regular checkpoint instead, {regular}"
    _LOG.warning(
        "resuming %s, which a survivor has saved%s. With GRADSUM_SURVIVOR_SAVES=0, a job %s",
        *(chosen, doubt, other),
    )


def _list_related(saves: Sequence[Save], other: Save) -> list[Save]:
    return [s for s in saves if s.is_readable and is_related(s.checkpoint, other.checkpoint)]
