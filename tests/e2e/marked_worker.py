"""``marked_worker.py MARK FIRST GATE``: sums MARK * (rank + 1) over the job.

Rank FIRST joins at once, the others when the file GATE exists.
"""

import os
import sys
import time
from pathlib import Path

import numpy as np
from plain_worker import Plain

from gradsum import config

mark, first, gate = sys.argv[1:]
settings, deadline = config.load({}, os.environ), time.monotonic() + 300
while settings.rank != int(first) and not Path(gate).exists():
    assert time.monotonic() < deadline
    time.sleep(0.05)
plain = Plain(settings)
total = plain.total("x", np.array([float(mark) * (plain.session.rank + 1)]))
sys.stdout.write(f"total {total.tolist()}\n")
plain.close()
