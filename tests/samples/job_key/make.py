"""Writes the journal in this folder. It stays as the first release with a job's key wrote it:

python -m tests.samples.job_key.make
"""

import contextlib
import importlib
import shutil
import tempfile
from pathlib import Path

from gradsum.scheduler.journal import encoding
from tests.support.daemons import START, Daemons
from tests.support.polling import until

FOLDER = Path(__file__).parent


def write_journal(folder):
    shutil.copytree(FOLDER.parent / "keys-for-tests-only", folder / "keys")
    for secret in folder.glob("keys/*.secret"):
        secret.chmod(0o600)
    with contextlib.closing(Daemons(folder, GRADSUM_KEYS="keys")) as daemons:
        daemons.start(2, 1, 1, "--min-workers", "1", "--max-workers", "4", "--journal", "journal")
        for rank in 0, 1:
            daemons.worker(rank, 2, "sum:loss", "touch:summed", "await:done")
        until((folder / "summed").exists, START, "the sum")
        frames = (folder / "journal").read_bytes().split(encoding.MARK)[1:]
    anonymize = importlib.import_module("tests.samples.67665eda.make").anonymize
    writes = (encoding.read(encoding.HEAD + encoding.MARK + each).records for each in frames)
    data = encoding.HEAD + b"".join(encoding.frame(map(anonymize, each)) for each in writes)
    (FOLDER / "journal").write_bytes(data)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        write_journal(Path(name))
