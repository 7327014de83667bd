"""attach() and versions of torch: what an older one lacks is missed by sharded models only."""

from __future__ import annotations

import runpy
import sys

import pytest
from torch import nn

from gradsum.config import load
from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.fsdp import fsdp_hook
from gradsum.worker.session.local_session import LocalSession


def test_a_torch_without_fsdp2_is_enough_for_other_models(monkeypatch: pytest.MonkeyPatch) -> None:
    for lacking in ("torch.distributed.fsdp", "torch.distributed.tensor"):
        monkeypatch.setitem(sys.modules, lacking, None)  # importing it is an error
    found = runpy.run_path(fsdp_hook.__file__)
    assert not found["is_fsdp_module"](nn.Linear(2, 1))


def test_a_sharded_model_names_the_torch_that_it_needs() -> None:
    early = type("FSDPModule", (), {"__module__": "torch.distributed._composable.fsdp"})
    model = type("FSDPLinear", (early, nn.Linear), {})(2, 1)
    assert fsdp_hook.is_fsdp_module(model)
    with pytest.raises(UsageError, match=r"needs torch 2\.7 or newer, this is \d"):
        fsdp_hook.attach(Client(LocalSession(load({}, {}))), model)
