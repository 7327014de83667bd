"""Averages with ``compression="auto"``, and writes the choice and which format has its bits."""

import json
import sys
from pathlib import Path

import torch

import gradsum
from gradsum.worker.session.global_session import default

gradsum.init()
values = torch.randn(50_000, generator=torch.Generator().manual_seed(gradsum.rank()))
mean = gradsum.push_pull(values, name="auto", compression="auto")
errors = {}
for name in ("none", "int8"):
    other = gradsum.push_pull(values, name=name, compression=name)
    errors[name] = float((mean - other).norm() / other.norm())
note = default.get().session.notes["compression"]
Path(sys.argv[1], f"{gradsum.rank()}.json").write_text(json.dumps({"note": note, "errors": errors}))
gradsum.shutdown()
