"""Hugging Face's Trainer with three changed lines, so that the job outlives its machines.

gradsum launch --failover 10.0.0.1,10.0.0.2,10.0.0.3 --keys keys -- \
    python -m gradsum.examples.elastic_trainer

It trains a tiny GPT-2, on GPUs if there are any. Requires transformers 5.6 and accelerate.
"""

import argparse

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import gradsum

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=2000)
parser.add_argument("--output", default="output", help="directory for checkpoints and the model")
options = parser.parse_args()

gradsum.torch.init_node_group()  # 1: before the arguments
use_cpu = not torch.cuda.is_available()
args = TrainingArguments(options.output, max_steps=options.steps, save_steps=100, use_cpu=use_cpu)
model = GPT2LMHeadModel(GPT2Config(n_embd=12, n_layer=1))
data = [{"input_ids": row, "labels": row} for row in torch.arange(512).view(-1, 8)]
trainer = gradsum.huggingface.elastic(Trainer)(model, args, train_dataset=data)  # 2
trainer.train(resume_from_checkpoint=True)  # 3: starts at step 0 if there is no checkpoint
trainer.save_model()
