"""Drift of a peft model under DistributedDataParallel, on the backend "gradsum"."""

from contextlib import closing

import torch

from tests.e2e.runner import ScenarioRunner
from tests.e2e.scenarios.drift import expect
from tests.e2e.stage import scenario


def make_model():
    from peft import LoraConfig, get_peft_model
    from transformers import BertConfig, BertForSequenceClassification

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    base = BertForSequenceClassification(BertConfig(vocab_size=50, num_hidden_layers=2, **sizes))
    return get_peft_model(base, LoraConfig(task_type="SEQ_CLS", r=2, target_modules=["value"]))


@scenario(limit=120.0)
def adapters(stage):
    for disables, words in ((False, ()), (True, ("layer.0.attention.self.value.lora_",))):
        with expect(stage, *words, backend="gradsum"):
            model = make_model()
            model.base_model.model.bert.encoder.layer[0].requires_grad_(False)
            parallel = torch.nn.parallel.DistributedDataParallel(model)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
            for step in range(3):
                if disables:
                    with model.disable_adapter():  # leaving it unfreezes all adapters
                        pass
                ids, labels = torch.tensor([[step + 1, 9 + stage.rank]]), torch.tensor([stage.rank])
                optimizer.zero_grad()
                parallel(input_ids=ids, labels=labels).loss.backward()
                optimizer.step()
            if stage.rank == 0 and not disables:
                model.merge_and_unload()


def test_unfrozen_adapters_drift_and_those_that_rank_0_merges_do_not(tmp_path):
    with closing(ScenarioRunner(tmp_path)) as runner:
        runner.run(adapters.scenarios[0])
