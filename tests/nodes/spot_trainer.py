"""The Trainer with a tiny Llama. With SPOT_STOCK=N, one stock Trainer that stops at step N."""

import os

import torch
import transformers as hf
from spot_records import end_step, is_finishing, reach, report
from transformers import Trainer

import gradsum

STOCK = int(os.environ.get("SPOT_STOCK", 0))


class Observer(hf.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        reach("join")

    def on_step_end(self, args, state, control, **_):
        if not STOCK:
            end_step(state.global_step)
        control.should_training_stop |= state.global_step == STOCK if STOCK else is_finishing()

    def on_prediction_step(self, *_, **__):
        reach("evaluation")


class Model(hf.LlamaForCausalLM):
    def save_pretrained(self, *args, **kwargs):
        super().save_pretrained(*args, **kwargs)
        reach("save" if trainer.is_in_train else "export")  # after the weights


report("start")
if not STOCK:
    gradsum.torch.init_node_group()
torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
model = Model(hf.LlamaConfig(vocab_size=32, num_hidden_layers=1, **sizes))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (240, 8))]
args = hf.TrainingArguments(
    "output",
    per_device_train_batch_size=2,
    gradient_accumulation_steps=3 if STOCK else 1,
    max_steps=20_000,
    learning_rate=1e-3,
    adam_epsilon=1e-4,  # else rounding decides the updates of tiny gradients
    eval_strategy="steps",
    eval_steps=7,
    save_steps=10,
    save_total_limit=2,
    use_cpu=True,
    disable_tqdm=True,
    report_to=[],
)
cls = Trainer if STOCK else gradsum.huggingface.elastic(Trainer)
trainer = cls(model, args, train_dataset=rows, eval_dataset=rows[:8], callbacks=[Observer()])
output = trainer.train(resume_from_checkpoint=not (STOCK or "SPOT_PLAIN" in os.environ))
trainer.save_model()
weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
report("stock" if STOCK else "end", step=output.global_step, weights=weights.tolist())
