"""A worker without torch that checks sums of gradients as autocast makes them, bit for bit.

Half of their rows are zero. It prints its counters, and stays in the job until FILE exists.
"""

import json
import os
import sys
from pathlib import Path

import numpy as np

from gradsum import config, log
from tests.e2e.plain_worker import Plain
from tests.support.polling import until

ROWS, STEPS = 4_001, 3
NBYTES = STEPS * ROWS * 256


def make_gradient(rank, step):
    values = np.random.default_rng((rank, step)).standard_normal((ROWS, 64), "f4")
    values.view("<u2")[:, ::2] = 0
    values[np.random.default_rng(step).permutation(ROWS)[: ROWS // 2]] = 0
    return values


def main(end):
    settings = config.load({}, os.environ)
    log.setup(settings.log_level, settings.log_format, f"[w{settings.rank}]")
    plain = Plain(settings)
    for step in range(STEPS):
        given = [make_gradient(rank, step) for rank in (0, 1)]
        total = plain.push("w", given[plain.session.rank]).wait(90.0)
        assert total.tobytes() == (given[0] + given[1]).tobytes(), step
    print(json.dumps(plain.call_in_io_thread(lambda now: plain.session.io_thread.core.counters)))
    sys.stdout.flush()
    until(end.exists, 120.0, "the test has read the counters")
    plain.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
