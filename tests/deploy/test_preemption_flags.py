"""What the templates need to tell leaving from finishing, and to let preempted workers save."""

import sys

import pytest

from tests.support.daemons import START, Daemons

SCRIPT = """
import os, signal, sys, time, torch, gradsum
gradsum.init()
for step in gradsum.State().steps(int(sys.argv[1])):
    if step == 0:
        print("training", os.getpid(), file=sys.stderr)
        while not os.path.exists("go"):
            time.sleep(0.05)
    assert gradsum.push_pull(torch.ones(1), name="x") == 1
    if step == 2:
        os.kill(os.getpid(), signal.SIGTERM)
"""


@pytest.mark.parametrize(("steps", "code"), [(2, 0), (10**9, 75)])
def test_daemons_outlive_the_job_and_the_launcher_says_how_it_ended(tmp_path, steps, code):
    job = Daemons(tmp_path)
    try:
        job.start(1, 0, 1, "--min-workers", "1", "--outlive-job").add_server("--outlive-job")
        words = f"--coordinator {job.address} --leave-exit-code 75 --finished-file finished"
        words += " --min-workers 1 --log-level ERROR --"
        launcher = job.gradsum("launch", *words.split(), sys.executable, "-c", SCRIPT, str(steps))
        launcher.wait_for_log("training", START)
        job.servers[0].terminate()
        job.coordinator.terminate()
        job.coordinator.wait_for_log("exiting when the job has ended", START)
        (tmp_path / "go").touch()
        assert [each.wait(START) for each in (launcher, *job.all)] == [code, 0, 0], launcher.tail
        assert (tmp_path / "finished").exists() == (code == 0)
    finally:
        job.close()
