"""Features refuse a library that is too old, and the manual and the Makefile name the minimums."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from gradsum.errors import UsageError
from gradsum.worker.compat.library_versions import MINIMUMS, is_older
from gradsum.worker.elastic.checkpoint.pretrained import load_pretrained
from gradsum.worker.model_parallel.moe.adapters import check_wrappers
from gradsum.worker.model_parallel.moe.families import find_experts

ROOT = Path(__file__).parents[3]


def pretend(monkeypatch, library, version):
    monkeypatch.setitem(sys.modules, library, SimpleNamespace(__version__=version))


@pytest.mark.parametrize(
    "version, expected",
    [("4.57.6", True), ("5.0.0rc1", False), ("5.0.0", False), ("5.10.0.dev0", False), ("", False)],
)
def test_versions_are_compared_as_numbers(monkeypatch, version, expected):
    pretend(monkeypatch, "transformers", version)
    assert is_older("transformers", "5.0.0") == expected


def test_old_libraries_are_refused_by_name(monkeypatch, tmp_path):
    pytest.importorskip("safetensors.torch").save_file(
        {"weight": torch.ones(1, 1)}, tmp_path / "model.safetensors"
    )
    pretend(monkeypatch, "transformers", "4.50.0")
    pretend(monkeypatch, "peft", "0.17.1")
    model = type("PreTrainedModel", (nn.Module,), {"__module__": "transformers.modeling_utils"})()
    model.base_model_prefix, model.weight = "model", nn.Parameter(torch.zeros(1, 1))
    load_pretrained(0, model, str(tmp_path))  # that release has no initialize_weights
    assert model.weight.item() == 1
    pretend(monkeypatch, "transformers", "4.57.6")
    model.experts, model.initialize_weights = nn.ModuleList([nn.Linear(1, 1)]), None
    with pytest.raises(UsageError, match="load_pretrained needs transformers 5.0.0 .* is 4.57.6"):
        load_pretrained(0, model, str(tmp_path))
    with pytest.raises(UsageError, match="moe.shard needs transformers 5.0.0"):
        find_experts(model)
    model.experts = type("ParamWrapper", (nn.Module,), {"__module__": "peft.tuners"})()
    with pytest.raises(UsageError, match="needs peft 0.18.0"):
        check_wrappers(model, "experts.base_layer")


def test_each_minimum_is_stated_and_tested():
    manual, makefile = ((ROOT / name).read_text() for name in ("docs/compatibility.md", "Makefile"))
    for feature, libraries in MINIMUMS.items():
        rows = [row for row in manual.replace("`", "").splitlines() if f"| {feature}" in row]
        for library, version in libraries.items():
            assert any(f"{library} {version}" in row for row in rows), feature
            assert f"{library}=={version}" in makefile
