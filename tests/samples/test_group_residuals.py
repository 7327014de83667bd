"""The residuals that were stored for the shards of ``local=group`` still apply."""

from pathlib import Path

from tests.support.launch import launch

SCRIPT = Path(__file__).with_name("group_residuals") / "make.py"


def test_the_next_steps_are_those_of_the_job_that_saved():
    done = launch(4, str(SCRIPT), "resume", servers=1, GRADSUM_LOCAL="group")
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("resumed: True") == 4, done.stdout + done.stderr
