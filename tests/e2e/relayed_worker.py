"""A worker that sums until FOLDER/0 is there, and writes a byte to FOLDER/PID for each step.

Even elements say which ranks were counted, as in tests/sim/oracle.py: rank w pushes 4^w. A rank
that was killed may be missing.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import numpy as np

from gradsum import config, log
from tests.e2e.plain_worker import Plain

ELEMENTS = 70_001


def main(folder: Path) -> None:
    settings = config.load({}, os.environ)
    log.setup(settings.log_level, settings.log_format, f"[w{settings.rank}]")
    plain = Plain(settings)
    rank, own = plain.session.rank, np.empty(ELEMENTS, "f4")
    ending, step = False, 0
    with (folder / str(os.getpid())).open("wb", buffering=0) as file:
        while not ending:
            step += 1
            own[:] = 4.0**rank
            own[1::2] = step
            total = plain.push("w", own).wait(60.0)
            members = {sum(4.0**r for r in ranks) for ranks in ((0, 1, 2), (0, 1), (0, 2), (1, 2))}
            if not (
                set(total[::2].tolist()) <= members
                and set(total[1::2].tolist()) <= {2.0 * step, 3.0 * step}
            ):
                raise ValueError(f"step {step}: {np.unique(total[::2])}, {np.unique(total[1::2])}")
            stop = np.array([(folder / "0").exists()], "f4")
            ending = bool(plain.push("end", stop).wait(60.0)[0])
            file.write(b".")
            time.sleep(0.005)  # a model would compute here
    print(f"{step} sums are right", flush=True)
    plain.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
