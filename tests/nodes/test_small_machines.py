"""A sharded worker with four cores starts payload threads, however its job is started."""

import pytest

from gradsum.proto import kernels
from tests.support.cluster import Cluster

SCRIPT = """
import os, pathlib, sys
import gradsum
from gradsum.system import machine_limits
machine_limits.cores = lambda: 4
os.environ["_GRADSUM_PAYLOAD_THREADS"] = "0"  # what a launcher with four cores offers
gradsum.init(**({"collectives": "all"} if "script" in sys.argv else {}))
names = [path.read_text() for path in pathlib.Path("/proc/self/task").glob("*/comm")]
pathlib.Path("threads").write_text(str(names.count("gradsum-payload\\n")))
gradsum.shutdown()
"""
FLAGS = {"flag": "--collectives all", "explicit": "--collectives all --payload-threads 0"}
RARE = {"variable": 2, "file": 2, "script": 2, "explicit": 0, "none": 0}


@pytest.mark.skipif(kernels.native is None, reason="needs the C extension")
@pytest.mark.parametrize("launcher", ["gradsum", "launch"])
@pytest.mark.parametrize(
    ("source", "threads"),
    [("flag", 2), *(pytest.param(*each, marks=pytest.mark.long) for each in RARE.items())],
)
def test_the_worker_starts_its_threads(tmp_path, monkeypatch, launcher, source, threads):
    for name in "TEST_PAYLOAD_THREADS", "GRADSUM_PAYLOAD_THREADS":
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "train.py").write_text(SCRIPT)
    if source == "file":
        (tmp_path / "gradsum.toml").write_text('collectives = "all"')
    variables = {"GRADSUM_COLLECTIVES": "gather"} if source == "variable" else {}
    with Cluster(tmp_path, nodes=1, variables=variables) as cluster:
        cluster.launch_all(launcher, ["train.py", source], flags=FLAGS.get(source, ""))
        assert cluster.wait() == [0], cluster.tail
    assert int((tmp_path / "threads").read_text()) == threads
