"""Lists the checkpoints of one disk from which a call of ``train()`` may start."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.worker.elastic.lineage import Checkpoint, decode_stamp, is_related
from gradsum.worker.elastic.run_tracker import RunTracker
from gradsum.worker.huggingface.checkpoints import list_candidates, read_entry
from gradsum.worker.huggingface.disk import describe_checkpoint, has_state
from gradsum.worker.huggingface.integrity import has_optimizer, is_whole, read_state


def has_failover() -> bool:
    """Return whether the launcher runs with ``--failover``."""
    return bool(os.environ.get(FAILOVER_VARIABLE))


class Candidates:
    """Narrows ``resume_from_checkpoint`` to the run. A first launch is not narrowed."""

    def __init__(self, tracker: RunTracker, output_dir: str) -> None:
        self._tracker, self._output_dir = tracker, output_dir

    def correct_request(self, wanted: Any) -> Any:
        """Return the value of ``resume_from_checkpoint`` that continues the run on this disk."""
        if wanted is True:
            return True
        for path in list_candidates(self._output_dir, True, joins=False):
            if self.is_own(path) and is_whole(path) and _can_continue(path):
                return str(path)
        if wanted and has_state(Path(wanted)) and not self._admits(Path(wanted)):
            return True  # the script may have taken the last one that it has found
        return wanted

    def list_paths(self, wanted: Any, *, joins: bool = False) -> list[Path]:
        """Return the directories that ``wanted`` stands for in this run, best first."""
        paths = list_candidates(self._output_dir, wanted, joins=joins) if wanted else []
        return [path for path in paths if not has_state(path) or self._admits(path)]

    def _admits(self, path: Path) -> bool:
        tracker = self._tracker
        is_input = path.parent.resolve() != Path(self._output_dir).resolve()
        if is_input and (tracker.is_founder or not tracker.is_restart):
            return True  # also if only replacements reach this call
        checkpoint = describe_checkpoint(path)
        if tracker.may_resume(checkpoint):
            return True
        return tracker.precedes_origin(checkpoint) and self._has_successor(checkpoint)

    def _has_successor(self, checkpoint: Checkpoint) -> bool:
        """Return whether a checkpoint of the run on this disk continues one without a stamp."""
        found = map(describe_checkpoint, list_candidates(self._output_dir, True, joins=False))
        return any(self._tracker.is_in_past(it) and is_related(checkpoint, it) for it in found)

    def is_own(self, path: str | Path) -> bool:
        """Return whether this call of ``train()`` has saved a checkpoint, before a restart."""
        stamp = decode_stamp((read_entry(path) or {}).get("stamp"))
        if stamp is None:
            return False
        return stamp.run == self._tracker.run and stamp.stage == self._tracker.stage


def _can_continue(path: Path) -> bool:
    """Return False for a checkpoint that lacks the optimizer for its remaining steps."""
    state = read_state(path) or {}
    return has_optimizer(path) or state.get("global_step", 0) >= state.get("max_steps", 0)
