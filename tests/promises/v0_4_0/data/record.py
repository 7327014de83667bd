"""Runs this folder's jobs. With 0.4.0's ``src`` first in PYTHONPATH, it records their results:

python -m tests.promises.v0_4_0.data.record > tests/promises/v0_4_0/data/values.json
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

import gradsum
from tests.promises.results import format_results, run_programs
from tests.promises.v0_4_0.data import programs
from tests.support import ROOT
from tests.support.daemons import running
from tests.support.launch import results

TWO_NODES = Path(__file__).with_name("two_nodes.py")


def run_on_two_nodes(folder):
    """Run two_nodes.py, and return the results of each of its programs by rank."""
    script = [sys.executable, str(TWO_NODES)]
    variables = {
        "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
        "GRADSUM_DETERMINISTIC": "1",
        "GRADSUM_TRANSPORT": "tcp",
        "GLOO_SOCKET_IFNAME": "lo",
    }
    with running(folder, 6, 2, env=variables) as daemons:
        options = f"--coordinator {daemons.address} --nnodes 2 --nproc-per-node 3".split()
        launchers = [
            daemons.gradsum("launch", *options, "--node-rank", node, "--", *script) for node in "01"
        ]
        codes = [launcher.wait() for launcher in launchers]
        assert codes == [0, 0], "\n".join(launcher.tail for launcher in launchers)
    ranks = {each.pop("rank"): each for launcher in launchers for each in results(launcher.out)}
    return {name: [ranks[rank][name] for rank in range(6)] for name in ranks[0]}


def main():
    print(f"recording {gradsum.__file__}", file=sys.stderr)
    with tempfile.TemporaryDirectory() as one, tempfile.TemporaryDirectory() as other:
        values = run_programs(programs.__name__, programs.PROGRAMS, Path(one))
        values |= run_on_two_nodes(Path(other))
    sys.stdout.write(format_results(values))


if __name__ == "__main__":
    main()
