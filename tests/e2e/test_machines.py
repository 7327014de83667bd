"""Two machines with two workers each, as network namespaces: what crosses the network."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.links import Lab, Unavailable
from tests.support import forks

pytestmark = pytest.mark.netns

ROOT = Path(__file__).resolve().parents[2]
WORKER = Path(__file__).with_name("machine_worker.py")
LIMIT = 200.0
MBIT = 2000.0
PAYLOAD = 2 * 2 * 4 * 500_001  # bytes: two workers push float32 numbers and get them back


@pytest.mark.long
def test_machines_that_sum_first_send_one_copy_of_the_gradients(tmp_path: Path) -> None:
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(Lab(["a", "b", "servers"], MBIT))
        except Unavailable as why:
            pytest.skip(str(why))
        env = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")]),
            "OMP_NUM_THREADS": "1",
            "GRADSUM_CONDENSE": "0",  # PAYLOAD counts unencoded bytes
        }

        def start(name: str, words: list[str], **more: str) -> subprocess.Popen[str]:
            log = stack.enter_context((tmp_path / f"{name}.log").open("w"))
            child = subprocess.Popen(
                words, env=env | more, cwd=tmp_path, text=True, stdout=subprocess.PIPE, stderr=log
            )
            stack.callback(child.wait, LIMIT)
            stack.callback(child.kill)
            return child

        own = lab.address("servers")
        coordinator = f"{own}:7700"
        gradsum = [sys.executable, "-m", "gradsum"]
        for name, words in {
            "coordinator": ["--bind", coordinator, "--workers", "4", "--servers", "1"],
            "server": ["--bind", own, "--coordinator", coordinator],
        }.items():
            start(name, lab.command("servers", [*gradsum, name, "--insecure", *words]))
        address = f"tcp://{lab.address('a')}:29500"
        workers = []
        for rank, node in enumerate("aabb"):
            holder = str(lab.space(node).pid)
            words = [sys.executable, str(WORKER), holder, str(rank), coordinator, address]
            workers.append(start(f"worker {rank}", words, **forks.extend_environment(env)))
        said = [worker.communicate(timeout=LIMIT)[0] for worker in workers]
        logs = "\n".join(file.read_text() for file in tmp_path.glob("*.log"))
        assert [worker.returncode for worker in workers] == [0] * 4, logs
    runs = [[json.loads(line) for line in text.splitlines()] for text in said]
    assert len({weights for run in runs for _, weights in run}) == 1, "weights differ"
    for (flat, _), (grouped, _) in runs:
        assert flat > PAYLOAD
        assert 0.49 < grouped / flat < 0.51, (grouped, flat)
