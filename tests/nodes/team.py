"""A service with keys, and jobs of two ranks that real launchers start on it."""

import json
import sys
from contextlib import closing, contextmanager

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until
from tests.support.processes import LIMIT

SCRIPT = """
import pathlib, sys, time
import torch, gradsum

name = sys.argv[1]
gradsum.init()
for step in range(10**9):
    mine = torch.tensor([float(step + gradsum.rank()), pathlib.Path(f"{name}.stop").exists()])
    total = gradsum.push_pull(mine, average=False, name="sum")
    assert total[0] == 2 * step + 1
    gradsum.mark_step()
    pathlib.Path(f"{name}.trains").touch()
    if total[1]:
        break
    time.sleep(0.05)
while gradsum.rank() == 0 and pathlib.Path(f"{name}.lingers").exists():
    time.sleep(0.05)
gradsum.shutdown()
"""
UPLOAD = 'python=$1; shift; "$python" "$@" && while [ -e a.uploads ]; do sleep 0.1; done\n'


class Team(Daemons):
    def start_service(self, *options):
        self.start_coordinator("--servers", "1", *options)
        self.shared = self.gradsum("server", "--shards=1", "--coordinator", self.address)
        until(lambda: self.read_status()["service"]["pool"], START, "the server registers")

    def read_status(self, *options):
        query = self.gradsum("status", "--json", "--coordinator", self.address, *options)
        assert query.wait() == 0, query.tail
        return json.loads(query.out)

    def list_servers(self, job):
        return {server["pid"] for server in self.read_status("--job", job)["servers"]}

    def start_job(self, name, launcher, **env):
        """Start a launcher for each of two ranks. Its command goes on after the training."""
        words = [*launcher.split(), "--coordinator", self.address, "--nnodes", "2"]
        words += ["--master-addr", "127.0.0.1", "--master-port", str(find_lasting_port())]
        command = ["sh", "upload.sh", sys.executable, "train.py", name]
        command.insert(0, "--no-python" if launcher == "run" else "--")
        return [
            self.gradsum(*words, "--node-rank", str(node), *command, GRADSUM_JOB=name, **env)
            for node in range(2)
        ]

    def wait_for_training(self, name, launchers):
        trains = self.folder / f"{name}.trains"
        until(trains.exists, LIMIT, lambda: "".join(each.tail for each in launchers))

    def finish(self, name, launchers):
        (self.folder / f"{name}.stop").touch()
        for launcher in launchers:
            assert launcher.wait() == 0, launcher.tail


@contextmanager
def run_team(folder):
    generate(folder / "keys")
    (folder / "train.py").write_text(SCRIPT)
    (folder / "upload.sh").write_text(UPLOAD)
    variables = {"GRADSUM_KEYS": "keys", "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    with closing(Team(folder, **variables)) as team:
        yield team
