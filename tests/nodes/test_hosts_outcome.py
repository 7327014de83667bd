"""The exit code of ``--hosts`` is 0 only if the work of every machine is done."""

import os

import pytest

from tests.support import ROOT
from tests.support.processes import LIMIT
from tests.support.ssh import needs_sshd, open_ssh_cluster

pytestmark = [pytest.mark.netns, needs_sshd]

PYTHONPATH = os.pathsep.join([str(ROOT / "src"), str(ROOT)])
SCRIPT = """
import socket
if socket.gethostname() == "host1":
    raise ValueError("this shard is broken")
"""


@pytest.mark.long
def test_a_command_without_a_leader_fails_if_any_machine_does(tmp_path):
    (tmp_path / "prepare.py").write_text(SCRIPT)
    with open_ssh_cluster(tmp_path, 2) as cluster:
        cluster.start_sshd(1)
        words = ["--hosts", "host0:1,host1:1", "--max-restarts", "0", "prepare.py"]
        controller = cluster.start(0, "launch", *words, PYTHONPATH=PYTHONPATH)
        assert controller.wait(2 * LIMIT) == 1, controller.tail
        cluster.wait_until_clean()
    assert "the job has failed on host1" in controller.err
