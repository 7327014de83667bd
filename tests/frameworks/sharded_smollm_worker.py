"""Fine-tunes pretrained SmolLM2 with FSDP2 for a few short steps, in full or with LoRA."""

import hashlib

import peft
import torch
import torch.distributed as dist
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.frameworks.sharded_jobs import reset_counts, run_cases

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS = 4
TEXTS = ("Each machine keeps half of the weights.", "A slow link should carry only news.")


def hash_shards(model):
    shards = (p.detach().to_local().numpy() for p in model.parameters())
    return torch.tensor([list(hashlib.sha256(shard).digest()) for shard in shards])


def train(rate, adapter=None):
    model = AutoModelForCausalLM.from_pretrained(NAME, dtype=torch.float32).train()
    layers = model.model.layers
    if adapter:
        model = peft.get_peft_model(model, adapter)
    for module in (*layers, model):
        fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, rate, fused=True)
    tokens = AutoTokenizer.from_pretrained(NAME).encode(TEXTS[dist.get_rank()], return_tensors="pt")
    pretrained, losses = hash_shards(model), []
    with torch.no_grad():  # a piece gets its entry in the second gather
        model(input_ids=tokens, use_cache=False)
    model.reshard()
    reset_counts()
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = model(input_ids=tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    digests = hash_shards(model)
    assert (digests != pretrained).any(1).tolist() == [p.requires_grad for p in model.parameters()]
    return {"losses": losses, "digests": digests}


CASES = {
    "full": lambda: train(2e-5),
    "lora": lambda: train(3e-4, peft.LoraConfig(r=8, task_type="CAUSAL_LM")),
}

if __name__ == "__main__":
    dist.init_process_group("gloo")
    run_cases(CASES)
