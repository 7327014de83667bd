"""Lets a Trainer continue after a failover, whatever the script passes to ``train()``.

Each call notes its run and its last save in the launcher's directory, which outlives the workers.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

from gradsum.huggingface.checkpoints import list_candidates, read_entry
from gradsum.huggingface.integrity import is_whole
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.worker.calls.client import Client


class RestartNote:
    """The note of one call of ``train()``. Without ``--failover``, it keeps nothing."""

    def __init__(self, client: Client) -> None:
        folder, number = os.environ.get(FAILOVER_VARIABLE), client.turn("Trainer's note")
        self._path = Path(folder, f"trainer-{number}.json") if folder else None

    @property
    def is_kept(self) -> bool:
        """Whether the launcher restarts the job by itself."""
        return self._path is not None

    def write(self, run: str, step: int) -> None:
        """Note that this node's disk may now have a checkpoint of this step."""
        if self._path is not None:
            with suppress(OSError):
                self._path.write_text(json.dumps([run, step]))

    def find_checkpoint(self, output_dir: str) -> str | None:
        """Return the newest whole checkpoint that this call had reached before the restart."""
        if self._path is None:
            return None
        try:
            run, step = json.loads(self._path.read_text())
        except (OSError, ValueError):
            return None
        for path in list_candidates(output_dir, True, joins=False):
            entry = read_entry(path) or {}
            if entry.get("run") == run and entry["step"] <= step and is_whole(path):
                return str(path)
        return None
