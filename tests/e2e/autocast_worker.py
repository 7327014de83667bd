"""A stock DDP script under bfloat16 autocast, which counts the bytes that its machine sends.

Arguments: the model (tiny, or a name in Hugging Face's cache). Each rank prints a line of JSON.
"""

import hashlib
import json
import sys
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch import nn

TEXT = Path(__file__).parents[2] / "LICENSE"
STEPS, TOKENS = 3, 8  # few tokens: most processors emulate bf16 slowly


def load(name):
    """Return the model, and the tokens of some English text."""
    text = " ".join(TEXT.read_text().split()[:200])
    if name == "tiny":
        blocks = (nn.TransformerEncoderLayer(192, 4, 768, activation="gelu") for _ in range(2))
        return nn.Sequential(nn.Embedding(256, 192), *blocks, nn.Linear(192, 256)), [*text.encode()]
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokens = AutoTokenizer.from_pretrained(name)(text)["input_ids"]
    return AutoModelForCausalLM.from_pretrained(name).train(), tokens


def digest_weights(model):
    digest = hashlib.sha256()
    for weight in model.parameters():
        assert weight.isfinite().all()
        digest.update(weight.detach().numpy().data)
    return digest.hexdigest()


def count_sent_bytes():
    """Read the interface's counter while no rank is in a step."""
    dist.barrier()
    sent = psutil.net_io_counters(pernic=True)["eth0"].bytes_sent
    dist.barrier()
    return sent


def main(name):
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(rank)
    module, tokens = load(name)
    model = nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
    batches = torch.tensor(tokens[: size * STEPS * (TOKENS + 1)]).view(size, STEPS, 1, -1)[rank]
    initial, losses, counters = digest_weights(model), [], [count_sent_bytes()]
    for batch in batches:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            output = model(batch[:, :-1])
            loss = nn.functional.cross_entropy(getattr(output, "logits", output)[0], batch[0, 1:])
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        counters.append(count_sent_bytes())
    result = {"initial": initial, "weights": digest_weights(model), "losses": losses}
    result["gradient_bytes"] = sum(weight.nbytes for weight in model.parameters())
    print(json.dumps(result | {"counters": counters}), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
