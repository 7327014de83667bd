"""An ordinary training script, which knows nothing of gradsum. Started by test_training.py."""

import argparse
import gc
import hashlib
import json
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.distributed.tensor import DTensor
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

RANK = int(os.environ["RANK"])
STEPS = 4
WIDTH = 256


def make_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": 4 * WIDTH, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=3, **sizes))


def draw_tokens(seed, count):
    return torch.randint(256, (count, 16), generator=torch.Generator().manual_seed(seed))


def train_by_hand(kind, killed_at=None):
    model = wrapped = make_model().cuda()
    if kind == "ddp":
        wrapped = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=4)
    else:
        policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16)
        for module in (*model.model.layers, model):
            fsdp.fully_shard(module, mp_policy=policy)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    for step, tokens in enumerate(draw_tokens(RANK, 2 * STEPS).cuda().chunk(STEPS)):
        with torch.autocast("cuda", torch.bfloat16, enabled=kind == "ddp"):
            loss = wrapped(tokens, labels=tokens).loss
        if (RANK, step) == (1, killed_at):
            print("the fault begins", flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def train_with_trainer(kind):
    arguments = TrainingArguments(
        "trainer",
        max_steps=STEPS,
        learning_rate=1e-3,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        bf16=True,
        fsdp=kind == "fsdp2" or None,
        save_strategy="no",
        disable_tqdm=True,
    )
    rows = [{"input_ids": row, "labels": row} for row in draw_tokens(0, 4 * STEPS)]
    trainer = Trainer(make_model(), arguments, train_dataset=rows)
    trainer.train()
    return trainer.model


def hash_weights(model):
    """Return a hash of each whole parameter."""
    hashes = {}
    for name, weight in model.named_parameters():
        whole = weight.full_tensor() if isinstance(weight, DTensor) else weight
        hashes[name] = hashlib.sha256(whole.detach().cpu().numpy()).hexdigest()
    return hashes


def fill_gpu(room):
    """Return tensors that leave so many bytes free. The ranks take turns, as they may share it."""
    gc.collect()
    torch.cuda.empty_cache()
    tensors = []
    for rank in range(dist.get_world_size()):
        dist.barrier()
        while rank == RANK and (spare := torch.cuda.mem_get_info()[0] - room) > 64 << 20:
            tensors.append(torch.empty(min(spare, 1 << 30), dtype=torch.uint8, device="cuda"))
    dist.barrier()
    return tensors


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=["ddp", "fsdp2"])
    parser.add_argument("--trainer", action="store_true")
    parser.add_argument("--killed-at", type=int)
    parser.add_argument("--room", type=int, help="the bytes that stay free on the GPU")
    args = parser.parse_args()
    torch.use_deterministic_algorithms(True)
    torch.utils.deterministic.fill_uninitialized_memory = False
    torch.cuda.set_device(0)
    dist.init_process_group("nccl")
    ballast = []
    if args.room:
        train_by_hand(args.kind)  # the kernels that it loads lie outside of torch's allocator
        ballast = fill_gpu(args.room)
    if args.trainer:
        model = train_with_trainer(args.kind)
    else:
        model = train_by_hand(args.kind, args.killed_at)
    record = {
        "backend": dist.group.WORLD.name(),
        "peak": torch.cuda.max_memory_reserved(),
        "free": torch.cuda.mem_get_info()[0],
        "is_expandable": all(it["is_expandable"] for it in torch.cuda.memory_snapshot()),
        "weights": hash_weights(model),
        "initial": hash_weights(make_model()),
    }
    Path(f"{RANK}.json").write_text(json.dumps(record))
    del ballast
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
