"""Files that libraries write for a whole model never hold one rank's part. Ranks are threads."""

import copy
import pickle

import pytest
import torch
from accelerate.utils import save
from peft import LoraConfig, get_peft_model
from torch.nn import functional as F
from torch.testing import assert_close

import gradsum.moe
from gradsum.errors import UsageError
from gradsum.worker.elastic.checkpoint.pretrained import load_pretrained
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.moe.shard import shard_model
from tests.frameworks.tiny_moe import make_model
from tests.worker.pipelines import make_mlp, make_pipe, make_points
from tests.worker.sharded_experts import run_ranks


@pytest.mark.parametrize("layer, is_held", [("2.0", True), ("4.0", False)])
def test_peft_saves_only_a_whole_adapter(layer, is_held, tmp_path):
    model = get_peft_model(make_mlp(), LoraConfig(r=2, target_modules=[layer]))
    options = {"loss_fn": F.cross_entropy, "cut": [3], "blocks": "base_model.model"}
    (batch,), file = make_points([6]), tmp_path / "adapter_model.bin"

    stage, _ = run_ranks(2, lambda client: make_pipe(client, model, batch, **options).model)
    if is_held:
        stage.save_pretrained(tmp_path, safe_serialization=False)
        assert next(iter(torch.load(file).values())).shape == (2, 8)
    else:
        with pytest.raises(UsageError, match="peft would save only this rank's part"):
            stage.save_pretrained(tmp_path, safe_serialization=False)
        assert not file.exists()


def test_accelerate_does_not_replace_a_whole_model_by_some_experts(tmp_path):
    whole, file = gradsum.moe.MoE(4, num_experts=4), tmp_path / "model.pt"

    def work(client):
        shard_model(client, model := copy.deepcopy(whole))
        return model, gather_state_dict(client, model, False)

    (model, weights), _ = run_ranks(2, work)
    save(weights, file)
    for state in (model.state_dict(), {"model": copy.deepcopy(model.state_dict())}):
        with pytest.raises(UsageError, match="accelerate would save only this rank's part"):
            save(state, file)
    assert_close(torch.load(file), whole.state_dict())


@pytest.mark.parametrize("text", ['{"weight', "{}", "[]"])
def test_a_damaged_index_is_named(text, tmp_path):
    (tmp_path / "model.safetensors.index.json").write_text(text)
    with pytest.raises(UsageError, match=r"damaged.*\n  hint") as caught:
        load_pretrained(0, make_model("mixtral"), str(tmp_path), torch.device("cpu"))
    assert isinstance(pickle.loads(pickle.dumps(caught.value)), UsageError)
