"""Trains a tiny Mixtral with the Trainer. One process saves its result; sharded ranks compare."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import MixtralConfig, MixtralForCausalLM, Trainer, TrainingArguments

import gradsum
import gradsum.moe
import gradsum.torch

CASES = {
    "plain": {},
    "accumulation": {"gradient_accumulation_steps": 2, "gradient_checkpointing": True},
    "balance_loss": {"max_grad_norm": 0},
    "balance_loss accumulated": {"gradient_accumulation_steps": 2},
    "balance_loss replicated": {},
    "balance_loss by rank": {"average_tokens_across_devices": False, "max_grad_norm": 0},
    "balance_loss by rank accumulated": {
        "average_tokens_across_devices": False,
        "gradient_accumulation_steps": 2,
    },
    "bf16": {"bf16": True},
}


def train(directory, case):
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "hidden_size": 64, "intermediate_size": 16, "num_hidden_layers": 2}
    config = MixtralConfig(
        **sizes, output_router_logits="balance_loss" in case, router_aux_loss_coef=0.1
    )
    model = MixtralForCausalLM(config)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (32, 8))]
    if "balance_loss" in case and "by rank" not in case:  # the ranks count unequal numbers
        for index, row in enumerate(rows):
            row["labels"] = row["labels"].masked_fill(torch.arange(8) <= index % 5, -100)
    if gradsum.size() > 1:
        gradsum.moe.shard(model, replicas=gradsum.size() if "replicated" in case else 1)
    arguments = TrainingArguments(
        str(directory / case),
        use_cpu=True,
        per_device_train_batch_size=4 // gradsum.size(),
        per_device_eval_batch_size=4 // gradsum.size(),
        max_steps=4,
        optim="sgd",  # Adam would hide a wrong scale
        learning_rate=0.1,
        logging_steps=1,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
        **CASES[case],
    )
    trainer = Trainer(model, arguments, train_dataset=rows)
    trainer.train()
    norms = [entry["grad_norm"] for entry in trainer.state.log_history[:4]]
    assert min(norms) > 1  # so clipping has an effect
    gradsum.assert_in_sync(model)
    loss = trainer.evaluate(rows[:8])["eval_loss"]
    return {**gradsum.full_state_dict(model), "metrics": torch.tensor([*norms, loss])}


def main():
    directory = Path(sys.argv[1])
    torch.set_num_threads(1)
    dist.init_process_group("gradsum")
    for case in CASES:
        result, file = train(directory, case), directory / f"{case}.pt"
        if gradsum.size() == 1:
            torch.save(result, file)
            continue
        expected = torch.load(file, weights_only=True)
        print(case, "error", max((result[k] - v).abs().max().item() for k, v in expected.items()))
        tolerance = 2e-3 if case == "bf16" else 1e-6
        torch.testing.assert_close(result, expected, atol=tolerance, rtol=tolerance)


if __name__ == "__main__":
    main()
