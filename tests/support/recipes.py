"""Follows the recipes of docs/reference/launchers.md, and compares their results with Gloo's."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import torch

from tests.support import ROOT, clean_environment, recipe_script
from tests.support.processes import Process
from tests.support.unmodified import PATH

LIMIT = 400.0
ACCELERATE_LAUNCH = (
    "accelerate launch --multi_gpu --mixed_precision bf16 --num_machines 2 --num_processes 2 "
    "--machine_rank $NODE --main_process_ip $HEAD --main_process_port $PORT train.py"
)


def read_recipe(name: str, workers: int) -> str:
    """Return a block of the page, for machines with ``workers`` workers and a first one $HEAD."""
    page = (ROOT / "docs/reference/launchers.md").read_text(encoding="utf-8")
    [block] = re.findall(rf"^```bash file={name}\.sh\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    return re.sub(r"(?<=-per-node[ =])8", str(workers), block).replace("10.0.0.1", "$HEAD")


def prepare_folder(folder: Path, framework: str) -> dict[str, str]:
    """Create train.py and the keys, and return the variables of the user's shell."""
    shutil.copy(recipe_script.__file__, folder / "train.py")
    variables = {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "PYTHONPATH": PATH,
        "OMP_NUM_THREADS": "1",
        "HF_HOME": str(folder / "huggingface"),  # without a configuration of Accelerate
        "FRAMEWORK": framework,
    }
    env = clean_environment() | variables
    subprocess.run(["gradsum", "keygen", "keys"], cwd=folder, env=env, check=True, timeout=LIMIT)
    return variables


def run_on_machines(
    folder: Path, script: str, machines: Sequence[Sequence[str]] = ((), ()), **variables: str
) -> list[str]:
    """Run a shell script on each machine, given by the words that enter it. Return the outputs."""
    env = clean_environment() | variables
    shells = []
    try:
        for node, enter in enumerate(machines):
            words, log = [*enter, "bash", "-euc", script], folder / f"{env['RESULTS']}-{node}"
            shells.append(Process(log.name, words, folder, env | {"NODE": str(node)}, log=log))
        codes = [shell.wait(LIMIT) for shell in shells]
    finally:
        for shell in shells:
            shell.kill_group()
    outputs = [shell.out + shell.err for shell in shells]
    assert not any(codes), "\n".join(outputs)
    return outputs


def assert_equal_weights(folder: Path, ranks: int) -> None:
    """Compare each rank's weights in the directory "gradsum" with rank 0's in "gloo"."""
    expected = torch.load(folder / "gloo/0.pt")
    assert not torch.allclose(expected[0], recipe_script.make_model()[0].weight, atol=1e-3)
    tolerance = 0 if ranks == 2 else 1e-6  # the order of the additions differs
    for rank in range(ranks):
        weights = torch.load(folder / f"gradsum/{rank}.pt")
        torch.testing.assert_close(weights, expected, rtol=0, atol=tolerance)
