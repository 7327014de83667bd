"""Runs TRL's trainers on a tiny MoE model. One process saves its results; sharded ranks compare."""

import sys
from pathlib import Path

import torch
import transformers
import trl
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers

import gradsum
import gradsum.moe
import gradsum.torch
from tests.frameworks.tiny_moe import make_model, make_tokens

FOLDER = Path(sys.argv[1])


def make_tokenizer():
    words = ["<pad>", "w1", "<end>", *(f"w{index}" for index in range(3, 32))]
    core = Tokenizer(models.WordLevel({word: i for i, word in enumerate(words)}, "<pad>"))
    core.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    special = {"pad_token": "<pad>", "eos_token": "<end>"}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=core, **special)


def load_model():
    model = transformers.AutoModelForCausalLM.from_pretrained(FOLDER / "base")
    torch.manual_seed(0)
    return gradsum.moe.shard(model) if gradsum.size() > 1 else model


def make_lora():
    return LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)


def make_trainer(kind, model, columns, extra=(), **options):
    rows = make_tokens(len(columns), 12, 4).tolist()
    texts = [["".join(f" w{token} " for token in row) for row in column] for column in rows]
    data = Dataset.from_dict(dict(zip(columns, texts, strict=True)))
    defaults = {
        "use_cpu": True,
        "bf16": False,
        "per_device_train_batch_size": 4 // gradsum.size(),
        "max_steps": 3,
        "optim": "sgd",
        "learning_rate": 0.05,
        "report_to": [],
        "save_strategy": "no",
        "disable_tqdm": True,
    }
    arguments = getattr(trl, f"{kind}Config")(
        str(FOLDER / f"{kind}{gradsum.size()}"), **defaults | options
    )
    return getattr(trl, f"{kind}Trainer")(
        model, args=arguments, train_dataset=data, processing_class=make_tokenizer(), **dict(extra)
    )


def resume_sft():
    """Return the saved adapter of a run that has been resumed, with the state of its optimizer."""
    options = {"optim": "adamw_torch", "adam_epsilon": 0.1, "save_strategy": "steps"}
    for resume in (False, True):
        extra = {"peft_config": make_lora()}
        trainer = make_trainer("SFT", load_model(), ["text"], extra, save_steps=2, **options)
        output = Path(trainer.args.output_dir)
        trainer.train(str(output / "checkpoint-2") if resume else None)
    trainer.save_model()
    gradsum.barrier()
    assert not (output / "checkpoint-2/gradsum").exists()  # it would hold the frozen model
    return [load_file(output / name / "adapter_model.safetensors") for name in ("", "checkpoint-2")]


def run_dpo(model, **options):
    trainer = make_trainer("DPO", model, ["prompt", "chosen", "rejected"], **options)
    trainer.train()
    return gradsum.full_state_dict(trainer.model)


def run_grpo():
    """Sample completions that end after different numbers of tokens on each rank."""
    extra = {
        "reward_funcs": lambda completions, **_: [float(hash(each) % 7) for each in completions],
        "peft_config": make_lora(),
    }
    options = {"num_generations": 2, "max_completion_length": 2 + 3 * gradsum.rank(), "beta": 0.1}
    trainer = make_trainer("GRPO", load_model(), ["prompt"], extra, max_steps=1, **options)
    trainer.train()
    gradsum.assert_in_sync(trainer.model)


def main():
    torch.distributed.init_process_group("gradsum")
    if gradsum.size() == 1:
        make_model().save_pretrained(FOLDER / "base")
    results = {
        "sft": resume_sft(),
        "dpo with a reference adapter": run_dpo(get_peft_model(load_model(), make_lora())),
        "dpo with a moving reference": run_dpo(
            load_model(), sync_ref_model=True, ref_model_sync_steps=1
        ),
    }
    if gradsum.size() == 1:
        torch.save(results, FOLDER / "expected.pt")
        return
    torch.testing.assert_close(results, torch.load(FOLDER / "expected.pt"), atol=1e-5, rtol=0)
    run_grpo()


if __name__ == "__main__":
    main()
