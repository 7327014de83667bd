"""The tune_file: stores tuning results for later jobs.

The coordinator writes a new file and renames it, so a reader never sees an incomplete one. A file
that cannot be read or written causes a warning and never fails a job.
"""

from __future__ import annotations

import logging
from pathlib import Path

from gradsum.scheduler.tuning.tune_record import TuneRecord, dump, parse
from gradsum.system.durability import replace_file

_LOG = logging.getLogger("gradsum.coordinator")


class TuneFile:
    """The tuning results in a JSON file, which is loaded once and rewritten on every update."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.records: dict[str, TuneRecord] = {}
        try:
            self.records = parse(path.read_bytes())
        except FileNotFoundError:
            _LOG.info("tune_file %s does not exist yet and will be created", path)
        except (OSError, ValueError) as error:
            _LOG.warning("tune_file %s is ignored: %s; remove or repair it", path, error)

    def keep(self, record: TuneRecord) -> None:
        """Add a tuning result and rewrite the file atomically."""
        self.records[record.fingerprint] = record
        try:
            with replace_file(self._path) as file:
                file.write(dump(self.records).encode())
        except OSError as error:
            _LOG.warning("tune_file %s cannot be written: %s", self._path, error)
