"""Averages with ``compression="auto"``, and prints the choice and which format has its bits."""

import json
import time

import torch

import gradsum
from gradsum.worker.session.global_session import default

gradsum.init()
values = torch.randn(50_000, generator=torch.Generator().manual_seed(gradsum.rank()))
gradsum.barrier()
start = time.monotonic()
mean = gradsum.push_pull(values, name="auto", compression="auto")
seconds = time.monotonic() - start
errors = {}
for name in ("none", "int8"):
    other = gradsum.push_pull(values, name=name, compression=name)
    errors[name] = float((mean - other).norm() / other.norm())
note = default.get().session.notes["compression"]
print(json.dumps({"note": note, "errors": errors, "seconds": seconds}))
gradsum.shutdown()
