"""Loader processes that are spawned outlive the machine's SIGTERM, but not their parent."""

import subprocess
import sys

import pytest

from tests.support.processes import LIMIT

SCRIPT = """
import sys, psutil, torch, gradsum
gradsum.init()
sampler = gradsum.ElasticSampler(data := range(40), shuffle=False)
loader = torch.utils.data.DataLoader(
    data, sampler=sampler, num_workers=1, multiprocessing_context=sys.argv[1]
)
batches = gradsum.State(sampler=sampler).batches(loader)
next(batches)
for child in psutil.Process().children(recursive=True) if sys.argv[1] == "spawn" else ():
    child.terminate()
print(sum(next(batches).item() for _ in range(20)), loader.worker_init_fn)
"""


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_the_loop_gets_its_batches_and_the_script_exits(method, tmp_path):
    launch = "-m gradsum launch --standalone --min-workers 1 --".split()
    words = [sys.executable, *launch, sys.executable, "-c", SCRIPT, method]
    ran = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT)
    assert (ran.returncode, ran.stdout.split()[-2:]) == (0, ["210", "None"]), ran.stderr
    assert ("fork server dies" in ran.stderr) == (method == "forkserver")
