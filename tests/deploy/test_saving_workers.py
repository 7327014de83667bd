"""A launcher kills no worker that saves after a failure of the job."""

import pytest

from tests.deploy.stub_launchers import StubLaunchers

SCRIPT = """
import fcntl, os, pathlib, sys, time
node = pathlib.Path(os.environ["GRADSUM_NODE"])
(node / "elastic").touch()
if os.environ["RANK"] == "0":
    fcntl.flock(lock := open(node / "saving", "a"), fcntl.LOCK_SH)
    pathlib.Path("saving").touch()
    time.sleep({seconds})
    pathlib.Path("saved").touch()
while not os.path.exists("saving"):
    time.sleep(0.01)
sys.exit("gradsum.errors.{error}: the job has ended")
"""


@pytest.mark.parametrize(
    ("error", "seconds", "code"),
    [("Unreachable", 1, 3), pytest.param("PeerLost", 5, 4, marks=pytest.mark.long)],
)
def test_a_save_outlasts_the_exit_of_another_worker_and_the_grace(tmp_path, error, seconds, code):
    stubs = StubLaunchers(tmp_path)
    try:
        launcher = stubs.python(SCRIPT.format(error=error, seconds=seconds), workers=2, grace=0.1)
        assert launcher.finish()[0] == code and (tmp_path / "saved").exists()
    finally:
        stubs.close()
