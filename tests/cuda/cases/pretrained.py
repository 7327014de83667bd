"""The stock Trainer fine-tunes the model in the folder MODEL on Python's manual."""

import os
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

STEPS, LENGTH = 3, 16


def _finetune(**options):
    arguments = TrainingArguments(
        "output",
        max_steps=STEPS,
        per_device_train_batch_size=1,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
        **options,
    )
    tokenizer = AutoTokenizer.from_pretrained(os.environ["MODEL"])
    tokens = tokenizer(" ".join(topics["objects"].split()[:500])).input_ids
    rows = torch.tensor(tokens[: 16 * LENGTH]).view(-1, LENGTH)
    model = AutoModelForCausalLM.from_pretrained(os.environ["MODEL"])
    data = [{"input_ids": row, "labels": row} for row in rows]
    trainer = Trainer(model, arguments, train_dataset=data)
    trainer.train()
    trainer.save_model()
    history = trainer.state.log_history[:STEPS]
    return {
        "model": [type(trainer.model_wrapped).__name__, model.device.type],
        "steps": [[float(entry["loss"]), float(entry["grad_norm"])] for entry in history],
    }


def ddp():
    return _finetune()


def fsdp2():
    return _finetune(fsdp=True)
