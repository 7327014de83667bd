"""A job whose first launcher is run again, on a shared disk whose path is not UTF-8."""

import os
import sys
from pathlib import Path

from tests.support.daemons import Daemons

WORKER = sys.executable, str(Path(__file__).with_name("two_loops_worker.py"))


def test_a_later_loop_resumes_its_checkpoint_although_rank_0_is_a_replacement(tmp_path):
    job = Daemons(tmp_path, SECOND=os.fsdecode(b"caf\xe9"))
    try:
        earlier = job.spawn([*WORKER, "earlier"])
        assert earlier.wait() == 0, earlier.tail
        job.start(2, 1, None, "--min-workers", "1")

        def launch(node):
            place = f"--coordinator {job.address} --job j --nnodes 2 --node-rank {node}"
            return job.gradsum("launch", *place.split(), "--", *WORKER, "both")

        survivor = launch(1)
        assert launch(0).wait() == 137
        for launcher in launch(0), survivor:
            assert launcher.wait() == 0, launcher.tail
            assert "from step 6 to the weight 8.0" in launcher.out, launcher.tail
        assert not list(tmp_path.glob("*/_kept-*"))
    finally:
        job.kill()
