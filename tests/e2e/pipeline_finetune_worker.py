"""Fine-tunes SmolLM2 on stages that may use 0.4 of its training memory, then in one process."""

import json
import resource

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

import gradsum
from gradsum.horovod import allgather_object

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEXTS = ["Each stage of a pipeline holds a few blocks.", "The head shares the embedding."]
STEPS = 3


def make_optimizer(parameters):
    return torch.optim.AdamW(parameters, lr=2e-5)


def count_bytes(model, optimizer):
    """Return the allocated bytes of parameters, gradients and optimizer state."""
    tensors = [each for p in model.parameters() for each in (p, p.grad) if each is not None]
    tensors += [each for state in optimizer.state.values() for each in state.values()]
    storages = [each.untyped_storage() for each in tensors if not each.is_meta]
    return sum({each.data_ptr(): each.nbytes() for each in storages}.values())


def train_plain(batch):
    model = AutoModelForCausalLM.from_pretrained(NAME).float().train()
    optimizer = make_optimizer(model.parameters())
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = model(**batch).loss
        loss.backward()
        optimizer.step()
        yield loss.item()


def main():
    gradsum.init()
    batch = dict(AutoTokenizer.from_pretrained(NAME)(TEXTS, padding=True, return_tensors="pt"))
    batch["labels"] = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(NAME)).float()
    whole = 4 * sum(each.nbytes for each in model.parameters())
    pipe = gradsum.Pipeline(
        model, make_optimizer, example=batch, microbatches=2, memory=0.4 * whole, pretrained=NAME
    )
    sizes = []
    pipe.optimizer.register_step_post_hook(lambda o, *_: sizes.append(count_bytes(model, o)))
    losses = [pipe.step(**batch).item() for _ in range(STEPS)]
    estimate = pipe.plan.costs.estimate_memory(pipe.plan.pipelines[0])[pipe.stage]
    stages = allgather_object(
        {
            "held": max(sizes) / whole,
            "estimate": sum(estimate[:3]) / whole,
            "peak_rss_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10,
        }
    )
    if gradsum.rank() == 0:
        print(json.dumps({"stages": stages, "losses": losses, "plain": list(train_plain(batch))}))
    gradsum.barrier()


if __name__ == "__main__":
    main()
