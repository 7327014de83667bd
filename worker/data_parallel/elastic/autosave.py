"""``State.autosave``: resumes from a directory, and saves there at intervals and before the end.

A save is collective, so every decision follows from values that all ranks share: the State's
counters and the roster of the last fence.
"""

from __future__ import annotations

import contextlib
import logging
import uuid
from collections.abc import Callable
from pathlib import Path

from gradsum.errors import PeerLost, UsageError
from gradsum.ranges import format_ranges
from gradsum.worker.calls.agreement import run_on_all
from gradsum.worker.calls.client import Client
from gradsum.worker.features.nodes import Node
from gradsum.worker.interfaces import Drain

_LOG = logging.getLogger("gradsum.worker")

Position = tuple[int, int]
"""The step and the epoch of a State."""


class Autosave:
    """Decides when a State is saved. It saves nothing until ``enable`` is called."""

    def __init__(self, client: Client) -> None:
        self.is_accumulating = False  # a checkpoint would lack the gradients so far
        self.is_saving = False
        self._client, self._session = client, client.session
        self._drain: Drain | None = getattr(client.session, "drain", None)
        self._write: Callable[[], None] | None = None
        self._directory, self._every = Path(), 0
        self._saved: Position = (0, 0)
        self._fence: int | None = None

    @property
    def is_enabled(self) -> bool:
        """Whether the State has a directory."""
        return self._write is not None

    def enable(
        self, directory: Path, every: int, read: Callable[[], object], write: Callable[[], None]
    ) -> bool:
        """Load the directory's checkpoint with ``read``, and return whether there was one."""
        if self._write is not None or self._fence is not None:
            raise UsageError(
                "state.autosave() was called twice, or after the training loop had begun",
                hint="call it once, right after creating the State",
            )
        self._directory, self._every, self._write = directory, every, write
        session = self._session
        if not (session.elastic or session.alone or session.rank):
            _LOG.warning("autosave cannot save at SIGTERM unless the job has --min-workers")
        if not session.outside:  # else the running job has a newer state
            with contextlib.suppress(FileNotFoundError):
                read()
                return True
        return False

    def disable(self) -> None:
        """Save nothing more, and give SIGTERM back to the script."""
        self._write = None
        if self._drain is not None:
            self._drain.end_loop()

    def pass_fence_point(self, position: Position) -> None:
        """Pass the session's fence point, and save if the job ends there."""
        if self._write is None or self._drain is None:
            self._session.pass_fence_point()
            return
        if self._drain.is_short:  # it may wait here for more workers, in vain
            self._save(position)
        try:
            self._session.pass_fence_point()
        except (SystemExit, PeerLost):
            if self._drain.is_last:
                self._save(position)
            self._drain.stop_saving()
            raise

    def end_sync(self, position: Position) -> None:
        """Save if that is due, now that all ranks have the same state."""
        roster, before = self._session.roster, self._fence
        self._fence = roster.fence
        if self._write is None:
            return
        if self._drain is not None:
            self._drain.saves = True
        position = int(position[0]), int(position[1])
        if before is None or (before != roster.fence and roster.joined):
            self._agree(position, is_new=before is None)
        is_due = self._every and position[0] // self._every != self._saved[0] // self._every
        is_due = is_due and not self.is_accumulating
        if is_due or (before != roster.fence and self._drain and self._drain.is_short):
            self._save(position)

    def end_loop(self, position: Position) -> None:
        """Save after the last iteration, so that the same command repeats none."""
        if self._session.solo is not None:  # the other ranks are in a later loop
            return
        if position != self._saved:
            self._save(position)
        if self._drain is not None:
            self._drain.end_loop(is_complete=True)

    def abandon_loop(self, step: int) -> None:
        """Give SIGTERM back to a script that has left its loop early, and name unsaved steps."""
        if self._write is None:
            return
        if step != self._saved[0] and self._session.rank == min(self._session.ranks):
            text = "the loop was left early at step %d: autosave has saved nothing since step %d"
            _LOG.warning(text, step, self._saved[0])
        if self._drain is not None:
            self._drain.stop_saving()

    def _agree(self, position: Position, *, is_new: bool) -> None:
        """Give new ranks the job's schedule, and check that all see the same directory."""
        session, tag = self._session, f"autosave at fence {self._fence}"
        own = is_new, self._every, position if is_new else self._saved, uuid.uuid4().hex
        seen = session.gather(tag, own)
        root = min(seen, key=lambda rank: (seen[rank][0], rank))
        _, self._every, (step, epoch), name = seen[root]
        self._saved, probe = (step, epoch), self._directory / f".probe-{name}"

        def create_probe() -> None:
            if session.rank == root:
                self._directory.mkdir(parents=True, exist_ok=True)
                probe.touch()

        has_probe = root in run_on_all(session, tag, create_probe)
        found = session.gather(tag, _can_see(probe))
        with contextlib.suppress(OSError):
            probe.unlink()
        if has_probe and (blind := [rank for rank in sorted(found) if not found[rank]]):
            text = f"rank {format_ranges(blind)} does not share {self._directory} with rank {root}"
            hint = "give autosave a directory on a file system that all machines share"
            if self._client.features.find(Node) is None and session.rank in blind:
                raise UsageError(text, hint=hint)  # without nodes, every rank writes a file
            if session.rank in (root, blind[0]):
                risk = "a job that restarts without the node that saved last loses those steps"
                _LOG.warning("%s, so %s; %s", text, risk, hint)

    def _save(self, position: Position) -> None:
        for attempts_left in reversed(range(len(self._session.roster.ranks))):
            if self._write is None:
                return
            try:
                self.is_saving = True
                self._write()
                break
            except PeerLost:  # all remaining ranks get this error
                self._session.check()
                if not (attempts_left and self._session.elastic):
                    raise
            finally:
                self.is_saving = False
        self._saved = int(position[0]), int(position[1])
        if self._session.rank == min(self._session.ranks):
            _LOG.info("saved step %d in %s", position[0], self._directory)


def _can_see(path: Path) -> bool:
    try:
        return path in path.parent.iterdir()  # opening a directory refreshes the cache of NFS
    except OSError:
        return False
