"""Hugging Face's Trainer with a tiny Llama. It accumulates, clips, evaluates, saves and resumes."""

import os
from unittest import mock

import torch
from accelerate.state import AcceleratorState
from torch.distributed.fsdp import FSDPModule
from torch.nn.parallel import DistributedDataParallel
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from tests.cuda.cases.common import BF16, WIDTH, within
from tests.frameworks.sharded_model import read_history


def _make_trainer(folder, **options):
    AcceleratorState._reset_state(reset_partial_state=True)
    arguments = TrainingArguments(
        folder,
        max_steps=4,
        learning_rate=1e-3,
        adam_epsilon=1e-4,  # else rounding decides the updates of tiny gradients
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        logging_steps=1,
        eval_strategy="steps",
        eval_steps=4,
        save_steps=3,
        disable_tqdm=True,
        **options,
    )
    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=1, **sizes))
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (32, 8))]
    return Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:8])


@mock.patch.dict(os.environ)  # the arguments leave variables for Accelerate
def _train_and_resume(folder, wrapper, **options):
    values = []
    for checkpoint in None, f"{folder}/checkpoint-3":
        trainer = _make_trainer(folder, **options)
        trainer.train(checkpoint)
        assert isinstance(trainer.model_wrapped, wrapper) and trainer.model.device.type == "cuda"
        values += read_history(trainer).values()
        trainer.accelerator.wait_for_everyone()
    assert all(values)
    return values


def ddp():
    return _train_and_resume("trainer-ddp", DistributedDataParallel)


@within(BF16)
def ddp_fp16():
    return _train_and_resume("trainer-fp16", DistributedDataParallel, fp16=True)


@within(BF16)
def fsdp2_bf16():
    return _train_and_resume("trainer-fsdp2", FSDPModule, fsdp=True, bf16=True)
