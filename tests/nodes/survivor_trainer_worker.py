"""Trains a tiny model with a Trainer on the disk DISK, and uploads it to a stand-in for the Hub.

Arguments: the last call, and TrainingArguments as JSON. TROUBLE is a moment at which this node
stops, or "full" for a disk without room. With STOCK=N, it is a stock Trainer for N workers.
"""

import json
import os
import shutil
import sys
from pathlib import Path

import torch
import transformers as hf
from records import report, wait_for_file

import gradsum

CALL, TROUBLE, STOCK = sys.argv[1], os.environ.get("TROUBLE"), int(os.environ.get("STOCK", 0))
DISK = os.environ["DISK"]
if not STOCK:
    gradsum.torch.init_node_group()


def reach(moment):
    if moment == TROUBLE:
        report(event="stopped")
        wait_for_file("never")


class Hub:
    repo_id = "someone/tuned"

    def create_repo(self, *_, **__):
        return self

    def upload_folder(self, folder_path, **_):
        reach("upload")
        shutil.copy(Path(folder_path, "model.safetensors"), "uploaded.safetensors")


class Observer(hf.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        report(step=state.global_step, disk=DISK, generator=int(torch.get_rng_state().sum()))
        torch.rand(1000)
        reach(f"step {state.global_step}")

    def on_prediction_step(self, args, state, control, **_):
        reach(f"evaluation {state.global_step}")

    def on_save(self, args, state, control, **_):
        if args.should_save:
            files = os.listdir(Path(DISK, f"checkpoint-{state.global_step}"))
            report(event="saved", at=state.global_step, disk=DISK, whole="scheduler.pt" in files)


class Trainer(hf.Trainer):
    def _save(self, *args, **kwargs):
        if TROUBLE == "full" and self.is_in_train and self.args.should_save:
            raise OSError(28, "No space left on device")
        if not self.is_in_train:
            reach("export")
        super()._save(*args, **kwargs)


hf.trainer.hf_api = Hub
torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
model = hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=32, num_hidden_layers=1, **sizes))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (32, 8))]
options = {"max_steps": 10, "save_steps": 4, "per_device_train_batch_size": 2, "report_to": []}
options |= {"learning_rate": 0.01, "adam_epsilon": 1e-4, "gradient_accumulation_steps": STOCK or 1}
options |= {"use_cpu": not torch.cuda.is_available(), "disable_tqdm": True}
options |= json.loads(sys.argv[2]) | ({"fsdp": None} if STOCK else {})
trainer = (Trainer if STOCK else gradsum.huggingface.elastic(Trainer))(
    model,
    hf.TrainingArguments(DISK, **options),
    train_dataset=rows,
    eval_dataset=rows[:4],
    callbacks=[Observer()],
)
trainer.train(resume_from_checkpoint=not STOCK)
getattr(trainer, CALL)()
evaluated = [entry["step"] for entry in trainer.state.log_history if "eval_loss" in entry]
report(event="end", disk=DISK, evaluated=evaluated)
