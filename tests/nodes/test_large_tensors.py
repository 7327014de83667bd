"""Tensors whose offsets exceed 32 bits, under two launchers, each of which counts as a machine."""

import re
import sys
from contextlib import closing
from pathlib import Path

import pytest

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.system import machine_limits
from tests.support.processes import LIMIT, Processes

WORKER = str(Path(__file__).with_name("large_worker.py"))


@pytest.mark.long
def test_sums_gathers_and_scatters_of_over_2_gib_are_exact(tmp_path):
    if machine_limits.memory().available < 14e9:
        pytest.skip("needs 14 GB of memory")
    generate(tmp_path / "keys")
    words = "-m gradsum run --keys keys --gather-cache-bytes 1GiB --nnodes 2"
    words += f" --master-addr 127.0.0.1 --master-port {find_lasting_port()}"
    with closing(Processes(tmp_path, OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")) as machines:
        command = [sys.executable, *words.split()]
        nodes = [machines.spawn([*command, f"--node-rank={node}", WORKER]) for node in range(2)]
        codes, outputs, logs = zip(*(node.finish(3 * LIMIT) for node in nodes), strict=True)
    assert codes == (0, 0), "\n".join(logs)
    for output in outputs:
        assert int(re.search(r"exact with (\d+) bytes", output)[1]) > 2 << 30
