"""Compare transformers' expert parallelism on the gradsum backend with a single process."""

import tempfile

import torch
import torch.distributed as dist
from transformers import MixtralConfig, MixtralForCausalLM
from transformers.distributed import DistributedConfig

import gradsum.torch  # noqa: F401

CONFIG = MixtralConfig(
    vocab_size=64,
    hidden_size=32,
    intermediate_size=32,
    num_hidden_layers=2,
    num_attention_heads=4,
    num_key_value_heads=4,
    num_local_experts=4,
    use_cache=False,
)


def train(model, batches):
    optimizer = torch.optim.SGD(model.train().parameters(), lr=0.5)
    for batch in batches:
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        optimizer.step()


def main(directory):
    torch.manual_seed(0)
    reference = MixtralForCausalLM(CONFIG)
    reference.save_pretrained(directory)
    dist.init_process_group("gradsum")
    rank, size = dist.get_rank(), dist.get_world_size()
    batches = torch.randint(CONFIG.vocab_size, (3, size, 2, 16))
    train(reference, batches.flatten(1, 2))
    for replicas in (1, 2):
        shards = size // replicas
        mesh = DistributedConfig(fsdp_size=shards, ep_size=shards, dp_replicate_size=replicas)
        model = MixtralForCausalLM.from_pretrained(directory, distributed_config=mesh)
        assert len(model.model.layers[0].mlp.experts.down_proj.to_local()) == 4 // shards
        train(model, batches[:, rank])
        for name, parameter in model.named_parameters():
            expected = reference.get_parameter(name).grad
            assert (parameter.grad.full_tensor() - expected).norm() < 1e-5 * expected.norm(), name
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(temporary)
