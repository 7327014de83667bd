"""Names Accelerate's default file, which ``accelerate launch`` applies and torchrun does not.

The workers' side is ``_gradsum_autoload``. It leaves a marker once a script has set Accelerate up,
so neither side imports Accelerate for this.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from pathlib import Path

from _gradsum_autoload import ACCELERATE_VARIABLE, USES_ACCELERATE


def find_path() -> str:
    """Return the path at which Accelerate looks for its default file."""
    cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.environ.get("HF_HOME", os.path.join(cache, "huggingface"))
    return os.path.join(os.path.expanduser(home), "accelerate", "default_config.yaml")


def watch(*, is_replaced: bool) -> None:
    """Ask the workers whether they use Accelerate, if its default file exists and would apply."""
    os.environ.pop(ACCELERATE_VARIABLE, None)  # of an outer job
    path = find_path()
    if not is_replaced and os.path.isfile(path):
        os.environ[ACCELERATE_VARIABLE] = path


class DefaultFileNote:
    """Prints the note once, as soon as a worker uses Accelerate."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self._path = os.environ.get(ACCELERATE_VARIABLE)

    def poll(self, node: Path) -> None:
        """Look for the marker in the directory of the running workers."""
        if self._path and os.path.exists(node / USES_ACCELERATE):
            self._note(
                "the script uses Accelerate, whose default configuration is not applied, as under "
                f"torchrun; to apply it, add --accelerate-config {shlex.quote(self._path)}"
            )
            self._path = None
