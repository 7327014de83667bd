"""The scale model wraps private functions, and only long tests run it."""

from unittest.mock import Mock

import pytest

from benchmarks.scale import gradsum_charges
from gradsum.worker.data_parallel.sharded import windows


@pytest.mark.parametrize("install", ["charge_gradsum", "charge_optimizer"])
def test_the_wrapped_functions_exist(monkeypatch, install):
    wrap = Mock()
    monkeypatch.setattr(gradsum_charges, "wrap_calls", wrap)
    monkeypatch.setattr(gradsum_charges, "precede_calls", wrap)
    monkeypatch.setattr(windows, "SCRATCH_SHARE", windows.SCRATCH_SHARE)  # restored afterwards
    getattr(gradsum_charges, install)(Mock())
    targets = [call.args[:2] for call in wrap.call_args_list]
    assert targets
    assert [(owner, name) for owner, name in targets if not hasattr(owner, name)] == []
