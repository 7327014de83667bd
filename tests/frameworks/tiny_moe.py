"""Tiny Hugging Face models with experts."""

import inspect

import torch
import transformers

from tests.support.rng_state import SEEDING

SIZES = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 8,
    "intermediate_size_mlp": 8,
    "moe_intermediate_size": 8,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "num_experts": 4,
    "num_local_experts": 4,
    "num_experts_per_tok": 2,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "initializer_range": 0.2,
    "router_aux_loss_coef": 0.5,
}
UNUSUAL = {
    "llama4_text": {"num_local_experts": 5},
    "dbrx": {
        "d_model": 16,
        "n_heads": 2,
        "n_layers": 2,
        "attn_config": {"kv_n_heads": 2, "rope_theta": 1e4, "clip_qkv": 8},
        "ffn_config": {"ffn_hidden_size": 8, "moe_num_experts": 5, "moe_top_k": 2},
    },
    "longcat_flash": {
        "num_layers": 1,
        "n_routed_experts": 2,
        "zero_expert_num": 2,
        "moe_topk": 3,
        **dict.fromkeys(["ffn_hidden_size", "expert_ffn_hidden_size", "q_lora_rank"], 8),
        **dict.fromkeys(["kv_lora_rank", "qk_rope_head_dim", "qk_nope_head_dim", "v_head_dim"], 8),
    },
}


def seeded(function, *args, **kwargs):
    """Call ``function`` with the same random numbers in every thread."""
    with SEEDING:
        torch.manual_seed(0)
        return function(*args, **kwargs)


def make_model(family="qwen3_moe", auto=transformers.AutoModelForCausalLM, **changes):
    kind = transformers.CONFIG_MAPPING[family]
    known = inspect.signature(kind.__init__).parameters
    config = kind(**{name: value for name, value in SIZES.items() if name in known} | changes)
    return seeded(auto.from_config, config).train()


def make_tokens(*shape):
    return torch.randint(3, 32, shape, generator=torch.Generator().manual_seed(1))
