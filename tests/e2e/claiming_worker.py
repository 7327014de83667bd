"""``claiming_worker.py NAME``: joins when NAME.go exists, and steps until the file ``end`` does."""

import ctypes
import sys
import time
from pathlib import Path

import torch

import gradsum

NAME = sys.argv[1]


def train():
    for _ in gradsum.State(best=0.5).steps(20_000):
        if gradsum.push_pull(torch.tensor(float(Path("end").exists())), name="end") > 0:
            break
        Path(f"{NAME}.trains").touch()
        if Path(f"{NAME}.hold").exists() and not Path(f"{NAME}.holds").exists():
            Path(f"{NAME}.holds").touch()
            ctypes.PyDLL(None).sleep(7)  # keeps the GIL
        time.sleep(0.05)


run = gradsum.run  # imports the worker before the test gives its signal
Path(f"{NAME}.ready").touch()
while not Path(f"{NAME}.go").exists():
    time.sleep(0.02)
try:
    run(train)
except gradsum.GradsumError as error:
    sys.exit(f"raised {type(error).__name__}: {error}")
