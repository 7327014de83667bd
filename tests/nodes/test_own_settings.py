"""Jobs of real launchers bring their settings to a service that has none."""

import json

from tests.nodes.team import run_team
from tests.support import ROOT

ELASTIC_WORKER = str(ROOT / "tests/e2e/elastic_worker.py")


def test_each_job_gets_its_own_settings_or_an_error(tmp_path):
    with run_team(tmp_path) as team:
        team.start_coordinator()
        team.gradsum("server", "--coordinator", team.address)
        fixed = team.start_job("a", "run", GRADSUM_DETERMINISTIC="1", GRADSUM_SLICE_BYTES="8K")
        team.wait_for_training("a", fixed)
        status = team.read_status("--job", "a")
        assert (status["deterministic"], status["slice_bytes"]) == (True, 8192)

        launch = ["launch", "--coordinator", team.address, "--job", "b", "--nproc-per-node", "2"]
        script = [ELASTIC_WORKER, "5", "1", "kill", "2"]
        elastic = team.gradsum(*launch, "--min-workers", "1", *script)
        assert elastic.wait() == 0, elastic.tail
        survivor = json.loads(elastic.out[elastic.out.index("{") :])
        assert (survivor["steps"], survivor["size"]) == (5, 1)

        words = ["run", "--coordinator", team.address, "--standalone", "--http", "127.0.0.1:0"]
        watched = team.gradsum(*words, "train.py", "c")
        assert watched.wait() != 0
        assert "--http cannot apply to a job on a separate coordinator" in watched.err

        assert team.read_status("--job", "a")["min_workers"] == 0
        team.finish("a", fixed)
