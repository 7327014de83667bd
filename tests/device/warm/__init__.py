"""Forks the processes of jobs from servers that have imported torch with the simulated device.

This builds on tests/support/warm. There are two servers, so that ranks still differ in their hash
seeds and addresses, and a rank still ends with the interpreter's whole shutdown.
"""

import atexit
import functools
import os
import select
import subprocess
import sys
import tempfile

from tests.support import ROOT, clean_environment
from tests.support.warm import AT_IMPORT, START


@functools.cache
def start_servers(*modules):
    """Start servers that also import ``modules``, and return the variable that leads to them.

    It takes effect in a process that has site/ or cluster/site/ on its PYTHONPATH.
    """
    folder = tempfile.TemporaryDirectory(prefix="warm-device-")
    atexit.register(folder.cleanup)
    servers = []
    for index in range(2):
        server = subprocess.Popen(
            [sys.executable, "-m", f"{__name__}.server", f"{folder.name}/{index}", *modules],
            cwd=ROOT,
            env=clean_environment() | AT_IMPORT | {"HF_HUB_OFFLINE": "1"},
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        atexit.register(server.wait, START)
        atexit.register(server.kill)
        servers.append(server)
    for server in servers:
        assert select.select([server.stdout], [], [], 4 * START)[0], "a server has not started"
        assert server.stdout.readline() == b"listening\n"
    return {"SIM_SERVERS": folder.name}


def run_in_fork():
    """Have a server run this process's command, and exit as the fork does. Returns in the fork."""
    if "tests.device.simulator" in sys.modules:
        return
    os.environ.pop("WARM_SOCKET", None)  # or the import below would use a server without a device
    from tests.support.warm.sitecustomize import SOCKET, hand_over

    # With an even number of GPUs, ranks of both servers meet within and between machines.
    rank = int(os.environ.get("RANK") or os.environ.get("LOCAL_RANK", 0))
    os.environ[SOCKET] = f"{os.environ['SIM_SERVERS']}/{rank.bit_count() % 2}"
    words = sys.orig_argv[1:]
    hand_over(words[1:] if words[0] in ("-u", "-P") else words)
