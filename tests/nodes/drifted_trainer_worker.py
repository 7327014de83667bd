"""An elastic Trainer whose last node changes a weight at the end of the third step."""

import sys

import torch
import transformers as hf

import gradsum


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class Drift(hf.TrainerCallback):
    def on_step_end(self, args, state, control, model, **kwargs):
        if state.global_step == 3:
            model.bias.data.add_(gradsum.rank())


gradsum.torch.init_node_group()
torch.manual_seed(0)
args = hf.TrainingArguments(
    "run", max_steps=3, save_strategy=sys.argv[1], save_steps=1, use_cpu=True, report_to=[]
)
data = [{"x": x} for x in torch.randn(64, 4)]
trainer = gradsum.huggingface.elastic(hf.Trainer)(
    Model(4, 1), args, train_dataset=data, callbacks=[Drift]
)
trainer.train()
trainer.save_model("model")
