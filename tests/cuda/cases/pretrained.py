"""The stock Trainer fine-tunes the model in the folder MODEL on Python's manual."""

import os
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

STEPS, LENGTH = 3, 16


def _finetune(steps=STEPS, uses_lora=False, **options):
    arguments = TrainingArguments(
        "output",
        max_steps=steps,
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
    if uses_lora:
        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    data = [{"input_ids": row, "labels": row} for row in rows]
    trainer = Trainer(model, arguments, train_dataset=data)
    trainer.train()
    trainer.save_model()
    history = trainer.state.log_history[:steps]
    return {
        "model": [type(trainer.model_wrapped).__name__, model.device.type],
        "steps": [[float(entry["loss"]), float(entry["grad_norm"])] for entry in history],
    }


def ddp():
    return _finetune()


def fsdp2():
    return _finetune(fsdp=True)


def lora_fsdp2():
    return _finetune(int(os.environ["STEPS"]), uses_lora=True, fsdp=True)


def lora_zero3():
    automatic = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_clipping")
    config = {"zero_optimization": {"stage": 3}} | dict.fromkeys(automatic, "auto")
    return _finetune(int(os.environ["STEPS"]), uses_lora=True, deepspeed=config)
