"""A *rescue*: a node saves without the coordinator and the other nodes, since the job is over.

- Its ranks must all arrive, with the same step.
- One node writes on each disk. It *claims* the step by creating a directory, and writes apart in
  it. The others on that disk wait, and one of them writes too if nothing grows for ``patience``.
- No node writes if its disk has that step or a later one.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import math
import os
import re
import shutil
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Final, Protocol

from gradsum.errors import GradsumError, MismatchError, PeerLost, Refused, StallTimeout, Unreachable
from gradsum.scheduler.coordinator.members.stop_notes import STOPPED
from gradsum.worker.calls.agreement import format_by_rank, run_on_all
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.elastic.lineage import Position as Position
from gradsum.worker.polling import poll
from gradsum.worker.session.save_report import save_report
from gradsum.worker.steps.summed import Replicas

_LOG = logging.getLogger("gradsum.worker")

_FAILURES: Final = (PeerLost, Refused, StallTimeout, Unreachable)
_CLAIM: Final = re.compile(r"_saving-(\d+)-\d+")  # push_to_hub skips names with an underscore
_POLL_INTERVAL: Final = 0.05


class Checkpoints(Protocol):
    """The checkpoints of a loop or a Trainer in one directory."""

    directory: Path
    siblings: NodeStore | None
    """The ranks of this node, if they hold the whole state."""

    def save(self) -> None:
        """Save the current step on one node. Collective."""

    def find_newest(self) -> Position | None:
        """Return the position of the newest whole checkpoint on this disk."""

    def record_boundary(self) -> None:
        """Note that this is a step boundary."""

    def show_boundary(self) -> AbstractContextManager[Position]:
        """Return a context in which ``write_apart`` saves a step boundary, and its position."""

    def write_apart(self, siblings: NodeStore, scratch: Path, position: Position) -> None:
        """Write a checkpoint in ``scratch``, and move it into place. For all ranks of the node."""


def is_job_end(error: BaseException | None) -> bool:
    """Return whether an error ends a job without casting doubt on its state."""
    if isinstance(error, _FAILURES):
        return True
    return type(error) is GradsumError and error.message.endswith(STOPPED)


def has_job_failed(client: Client) -> bool:
    """Return whether the job has ended for this rank with such an error."""
    return is_job_end(client.session.failure)


def is_job_lost(client: Client) -> bool:
    """Return whether the job has failed so, or calls to its coordinator now time out."""
    if client.session.failure is None:
        return client.session.is_cut_off
    return has_job_failed(client)


def rescue_state(
    client: Client,
    siblings: NodeStore,
    checkpoints: Checkpoints,
    saved: Position | None = None,
    may_delete: Callable[[], bool] = lambda: True,
) -> bool:
    """Save the last step boundary on this node's disk, and return whether this node has written.

    All ranks of the node must call this. It logs why it fails, and leaves raising to its caller.

    Args:
        saved: The boundary's position, if the job has just saved it on one node.
        may_delete: Tells whether this node may delete what other writers have left.
    """
    if client.features.get(Replicas).have_drifted:
        return False
    node, settings = siblings.node, client.session.settings
    try:
        has_copy = saved is not None and not node.local_rank and _has_saved(checkpoints, saved)
        limit = settings.request_timeout + settings.lease if saved is None else None
        if any(siblings.gather("the save of a failed job", has_copy, limit).values()):
            return False
        with save_report.enclose_save(), ExitStack() as stack:
            shown = run_on_all(
                siblings, "rescue", lambda: stack.enter_context(checkpoints.show_boundary())
            )
            position = _require_same_step(shown)
            has_written = _write_once(siblings, checkpoints, position, settings.lease)
            save_report.record_step(position[0], position[0])
            if has_written and not node.local_rank and may_delete():
                remove_claims(checkpoints.directory, position[0])
            return has_written
    except Exception as error:
        if saved is None:
            save_report.record_failure(error)
        else:  # only this node's copy is missing
            save_report.record_safe_state()
        if not node.local_rank:
            text = "node %d cannot save its state in %s: %s"
            _LOG.warning(text, node.number, checkpoints.directory, error)
        return False


def _has_saved(checkpoints: Checkpoints, position: Position) -> bool:
    return position <= (checkpoints.find_newest() or (0, 0))


def _require_same_step(shown: dict[int, Position]) -> Position:
    steps = {rank: f"step {position[0]}" for rank, position in shown.items()}
    if len(set(map(tuple, shown.values()))) > 1:
        raise MismatchError(f"its ranks disagree: {format_by_rank(steps)}")
    step, epoch = shown[min(shown)]
    return step, epoch


def _write_once(
    siblings: NodeStore, checkpoints: Checkpoints, position: Position, patience: float
) -> bool:
    is_saved = functools.partial(_has_saved, checkpoints, position)
    directory, node = checkpoints.directory, siblings.node
    with claim_on_node(siblings, directory, position[0], is_saved, patience) as scratch:
        if scratch is None:
            return False
        if not node.local_rank:
            _LOG.info("node %d saves step %d on its own disk", node.number, position[0])
        # No rank may exit before all is in place, since its launcher would kill the others.
        run_on_all(siblings, "rescue", lambda: checkpoints.write_apart(siblings, scratch, position))
    if not node.local_rank:
        _LOG.info("saved step %d in %s", position[0], directory)
    return True


@contextlib.contextmanager
def claim_on_node(
    siblings: NodeStore, directory: Path, step: int, is_saved: Callable[[], bool], patience: float
) -> Iterator[Path | None]:
    """Yield the result of the first rank's ``claim_step`` on all ranks of a node."""
    with ExitStack() as stack:

        def claim() -> str | None:
            if siblings.node.local_rank:
                return None
            scratch = stack.enter_context(claim_step(directory, step, is_saved, patience))
            return None if scratch is None else str(scratch)

        name = run_on_all(siblings, "claim", claim)[siblings.node.ranks[0]]
        yield None if name is None else Path(name)


@contextlib.contextmanager
def claim_step(
    directory: Path, step: int, is_saved: Callable[[], bool], patience: float
) -> Iterator[Path | None]:
    """Yield an empty directory to write a step in, or None if another process has written it."""
    for attempt in itertools.count():
        claim = directory / f"_saving-{step}-{attempt}"
        if is_saved():
            break
        try:
            claim.mkdir(parents=True)
        except FileExistsError:
            if not claim.parent.is_dir():
                raise
            if _wait_for_writer(claim, patience):
                break
            continue
        scratch = claim / uuid.uuid4().hex  # on a bucket, two machines may both create the claim
        try:
            scratch.mkdir()
            yield scratch
        finally:
            shutil.rmtree(scratch, ignore_errors=True)
        with contextlib.suppress(OSError):  # a writer that fails leaves its claim
            claim.rmdir()
        return
    yield None


def _wait_for_writer(claim: Path, patience: float) -> bool:
    """Return True once a claim is gone, or False if its files have stopped growing."""
    size = -1
    changed = 0.0
    for waited in poll(math.inf, _POLL_INTERVAL):  # the deadline moves while the files grow
        if not claim.exists():
            return True
        if (current := _measure(claim)) != size:
            size = current
            changed = waited
        elif waited - changed > patience:
            break
    return False


def _measure(directory: Path) -> int:
    size = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):
                size += 1 + Path(parent, name).stat().st_size
    return size


def remove_claims(directory: Path, step: int) -> None:
    """Delete what lost writers have left of the steps up to one that is now saved."""
    for path in directory.glob("_saving-*"):
        if (match := _CLAIM.fullmatch(path.name)) and int(match[1]) <= step:
            shutil.rmtree(path, ignore_errors=True)
