"""Fine-tune a Hugging Face model on machines that may fail, leave and join.

    gradsum launch --standalone --nproc-per-node 2 --min-workers 2 --max-restarts 3 -- \
        python -m gradsum.examples.elastic_finetune

For several machines, start one launcher on each; see `gradsum files slurm` and `gradsum files
kubernetes`. They must share the directory of --output. Requires transformers, and downloads
distilgpt2 (350 MB). If peft is installed, only LoRA adapters are trained. The text is the Python
language reference that comes with pydoc.
"""

import argparse
import importlib.util
import tempfile
from contextlib import suppress
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import gradsum
import gradsum.torch
from gradsum.errors import PeerLost

transformers = importlib.import_module("transformers")


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--fsdp", action="store_true", help="shard the model within each machine")
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--samples", type=int, default=256, help="at most, in an epoch")
    parser.add_argument("--batch-size", type=int, default=4, help="of each rank")
    parser.add_argument("--length", type=int, default=64, help="tokens per sample")
    parser.add_argument("--save-steps", type=int, default=20, help="steps between checkpoints")
    parser.add_argument("--autosave", action="store_true", help="also save when preempted or done")
    parser.add_argument("--output", type=Path, default="finetuned", help="for model and checkpoint")
    return parser.parse_args()


def shard(model: torch.nn.Module, device: torch.device) -> torch.nn.Module:
    """Apply FSDP2 to each block and to the rest, over the ranks of this machine."""
    mesh = dist.init_device_mesh(device.type, (dist.get_world_size(),))
    for block in [m for m in model.modules() if type(m).__name__ in model._no_split_modules]:
        fully_shard(block, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def export(model: torch.nn.Module, tokenizer, directory: Path) -> None:
    """Save the model on every machine that is left, since any of them may still be lost."""
    options = StateDictOptions(full_state_dict=True, cpu_offload=True)
    weights = get_model_state_dict(model, options=options)  # gathers shards within this machine
    if dist.get_rank() == 0:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory) as own:
            model.save_pretrained(own, state_dict=weights)
            tokenizer.save_pretrained(own)
            for file in Path(own).iterdir():
                file.replace(directory / file.name)  # atomic, and all machines have equal weights
        print(f"saved {directory}")


def main() -> None:
    args = parse_args()
    gradsum.torch.init_node_group()  # instead of init_process_group: only this machine's ranks
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", gradsum.local_rank())
        torch.cuda.set_device(device)

    tokenizer = transformers.AutoTokenizer.from_pretrained(args.model)
    text = "".join(topics[name] for name in sorted(topics))[: 8 * args.samples * args.length]
    tokens = torch.tensor(tokenizer(text, verbose=False).input_ids)
    data = tokens.unfold(0, args.length, args.length)[: args.samples]
    sampler = gradsum.ElasticSampler(data)  # instead of DistributedSampler
    loader = DataLoader(data, batch_size=args.batch_size, sampler=sampler)

    model = transformers.AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    if importlib.util.find_spec("peft"):
        peft = importlib.import_module("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
    model.train()
    parallel = shard(model, device) if args.fsdp else DistributedDataParallel(model.to(device))
    gradsum.torch.attach(parallel)  # gradients are now also averaged between the machines
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=3e-4)

    # A machine that joins gets this state from the others. The checkpoint is for the loss of all.
    state = gradsum.State(model=model, optimizer=optimizer, sampler=sampler)
    checkpoint = args.output / "checkpoint"
    if args.autosave:
        state.autosave(checkpoint, every=args.save_steps)
    else:
        with suppress(FileNotFoundError):
            gradsum.load_checkpoint(checkpoint, model, optimizer, state=state)

    for _ in state.epochs(args.epochs):
        for batch in state.batches(loader):  # machines join and leave between two batches
            inputs = batch.to(device)
            loss = parallel(inputs, labels=inputs, use_cache=False).loss
            optimizer.zero_grad()
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            if dist.get_rank() == 0:
                print(f"step {state.step + 1}, {gradsum.size()} ranks: loss {loss.item():.3f}")
            if not args.autosave and (state.step + 1) % args.save_steps == 0:
                with suppress(PeerLost):  # the previous checkpoint then stays
                    gradsum.save_checkpoint(checkpoint, model, optimizer, state=state)

    export(model, tokenizer, args.output)
    gradsum.shutdown()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
