"""Saves Trainer checkpoints of sharded models on two ranks, and resumes on two ranks or one."""

import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import transformers  # Trainer is imported lazily, after shard()
from safetensors.torch import load_file, save_file

import gradsum
import gradsum.moe
import gradsum.torch
from gradsum.errors import UsageError


class Plain(torch.nn.Module):
    def __init__(self, expert):
        super().__init__()
        self.embedding = torch.nn.Embedding(32, 32)
        self.moe = gradsum.moe.MoE(32, 3, expert=expert)

    def forward(self, input_ids, labels):
        logits = self.moe(self.embedding(input_ids))
        return {"loss": torch.nn.functional.cross_entropy(logits.mT, labels)}


def build_trainer(case, directory, seed, **options):
    torch.manual_seed(0)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (32, 8))]
    torch.manual_seed(seed)
    if case == "mixtral":
        config = transformers.MixtralConfig(
            vocab_size=32, hidden_size=64, intermediate_size=16, num_hidden_layers=1
        )
        model = transformers.MixtralForCausalLM(config)
    else:
        model = Plain(torch.nn.Linear(32, 32) if case == "listed" else None)
    gradsum.moe.shard(model)
    arguments = transformers.TrainingArguments(
        str(directory),
        use_cpu=True,
        per_device_train_batch_size=4 // gradsum.size(),
        max_steps=4,
        save_steps=2,
        learning_rate=0.01,
        adam_epsilon=1e-4,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    return transformers.Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:8])


def assert_saved(trainer, directory, atol=0):
    dist.barrier()
    if isinstance(trainer.model, Plain):
        saved = load_file(directory / "model.safetensors")
    else:
        saved = transformers.MixtralForCausalLM.from_pretrained(directory).state_dict()
    torch.testing.assert_close(gradsum.full_state_dict(trainer.model), saved, atol=atol, rtol=0)


def check_saving(case, directory):
    # The "best" checkpoint has the highest loss, so it is the first.
    best = {"load_best_model_at_end": True, "greater_is_better": True}
    trainer = build_trainer(case, directory, 0, eval_strategy="steps", eval_steps=2, **best)
    trainer.train()
    assert_saved(trainer, directory / "checkpoint-2")
    trainer.save_model()
    assert_saved(trainer, directory)
    with pytest.raises(UsageError, match="only this rank's part"):
        save_file(trainer.model.state_dict(), directory / "part.safetensors")
    with pytest.raises(UsageError, match="into a split model"):
        trainer.train(resume_from_checkpoint=str(directory))


def main():
    torch.set_num_threads(1)
    dist.init_process_group("gradsum")
    for case in ("stacked", "listed", "mixtral"):
        directory = Path(sys.argv[1], case)
        if gradsum.size() > 1:
            check_saving(case, directory)
        trainer = build_trainer(case, directory / "resumed", 1, save_only_model=True)
        trainer.train(resume_from_checkpoint=str(directory / "checkpoint-2"))
        assert_saved(trainer, directory / "checkpoint-4", atol=0 if gradsum.size() > 1 else 1e-6)


if __name__ == "__main__":
    main()
