"""Compares a hosted table with an nn.Embedding under the Hugging Face Trainer and under ZeRO."""

import math
import sys
from pathlib import Path

import pytest
import torch
import transformers
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.testing import assert_close

import gradsum
from tests.worker.tables import DIM, ROWS, Model, draw_ids, make_plain

TOKENS = torch.randint(64, (64, 8), generator=torch.Generator().manual_seed(1))
DATA = [{"input_ids": row, "labels": row} for row in TOKENS]


def fine_tune(folder, name, resume=None, **options):
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16}
    config = transformers.LlamaConfig(**sizes, num_hidden_layers=1, num_attention_heads=2)
    model = transformers.LlamaForCausalLM(config)
    if name != "plain":
        table = gradsum.HostedEmbedding("tokens", 64, 16)
        if not resume:
            table.load(model.get_input_embeddings().weight)
        model.set_input_embeddings(table)
        with pytest.raises(gradsum.GradsumError, match="rows of a hosted table"):
            model.save_pretrained(folder / "refused")
    arguments = transformers.TrainingArguments(
        folder / name,
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        max_steps=6,
        save_steps=3,
        learning_rate=0.5,
        optim="sgd",
        max_grad_norm=0.2,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=DATA, eval_dataset=DATA[:4])
    trainer.train(resume_from_checkpoint=resume)
    trainer.save_model()
    gradsum.barrier()
    if name != "plain":
        table.close()
    return load(folder / name)


def load(directory):
    return dict(transformers.LlamaForCausalLM.from_pretrained(directory).state_dict())


def train_with_zero(table):
    model = torch.nn.parallel.DistributedDataParallel(Model(table))
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    for step in range(5):
        factor = math.inf if step in (0, 1, 3) and gradsum.rank() else 1
        scaler.scale(model(draw_ids(gradsum.rank(), 5 * step)) * factor).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert scaler.get_scale() == 1


def main(folder):
    expected = fine_tune(folder, "plain")
    close = {"rtol": 0, "atol": 1e-6}
    assert_close(fine_tune(folder, "hosted"), expected, **close)
    assert_close(
        fine_tune(folder, "resumed", str(folder / "hosted/checkpoint-3")), expected, **close
    )
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss"}
    found = fine_tune(
        folder, "best", eval_strategy="steps", eval_steps=3, greater_is_better=True, **best
    )
    assert_close(found, load(folder / "plain/checkpoint-3"), **close)

    table = gradsum.HostedEmbedding("zero", ROWS, DIM, dtype=torch.float64)
    plain = make_plain(table.fetch_weight(), sparse=False)
    train_with_zero(table)
    train_with_zero(plain)
    assert_close(table.fetch_weight(), plain.weight, rtol=0, atol=1e-12)


if __name__ == "__main__":
    gradsum.init()
    main(Path(sys.argv[1]))
    gradsum.shutdown()
