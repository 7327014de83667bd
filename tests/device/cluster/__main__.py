"""Runs one job, and prints its log and the beginning of each result."""

import sys
from pathlib import Path

from tests.device.cluster import run_job

folder, launcher, gpus, *cases = sys.argv[1:]
job = run_job(Path(folder).resolve(), launcher, int(gpus), cases)
print(job.log, "exit codes:", job.exit_codes)
for file in sorted(job.folder.glob("*.0.json")):
    print(file.name, file.read_text()[:1000])
