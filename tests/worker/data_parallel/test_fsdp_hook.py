"""attach() and versions of torch: what an older one lacks is missed by sharded models only."""

from __future__ import annotations

import runpy
import sys

import pytest
from torch import nn

from gradsum.worker.data_parallel.fsdp import fsdp_hook


def test_other_models_need_no_import_of_fsdp2(monkeypatch: pytest.MonkeyPatch) -> None:
    for lacking in ("torch.distributed.fsdp", "torch.distributed.tensor"):
        monkeypatch.setitem(sys.modules, lacking, None)  # importing it is an error
    found = runpy.run_path(fsdp_hook.__file__)
    assert not found["is_fsdp_module"](nn.Linear(2, 1))
