"""A worker with four cores starts payload threads for its shards, and none for its sums."""

import pytest

from gradsum.proto import kernels
from tests.support.cluster import Cluster

SCRIPT = """
import os, pathlib
import torch.distributed as dist
from gradsum.system import machine_limits
machine_limits.cores = lambda: 4
os.environ["_GRADSUM_PAYLOAD_THREADS"] = "0"  # what a launcher with four cores offers
dist.init_process_group("gradsum")
names = [path.read_text() for path in pathlib.Path("/proc/self/task").glob("*/comm")]
pathlib.Path(f"threads-{dist.get_rank()}").write_text(str(names.count("gradsum-payload\\n")))
dist.destroy_process_group()
"""
LONG = pytest.mark.long


@pytest.mark.skipif(kernels.native is None, reason="needs the C extension")
@pytest.mark.parametrize("launcher", ["gradsum", pytest.param("launch", marks=LONG)])
@pytest.mark.parametrize(
    ("nodes", "flags", "threads"),
    [
        (2, "", 2),
        pytest.param(2, "--collectives gather", 2, marks=LONG),
        pytest.param(2, "--payload-threads 0", 0, marks=LONG),
        pytest.param(1, "", 0, marks=LONG),
    ],
)
def test_the_worker_starts_its_threads(tmp_path, monkeypatch, launcher, nodes, flags, threads):
    for name in "TEST_PAYLOAD_THREADS", "GRADSUM_PAYLOAD_THREADS":
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "train.py").write_text(SCRIPT)
    with Cluster(tmp_path, nodes) as cluster:
        cluster.launch_all(launcher, ["train.py"], flags=flags)
        assert cluster.wait() == [0] * nodes, cluster.tail
    assert int((tmp_path / "threads-0").read_text()) == threads
