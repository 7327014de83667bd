"""A tiny GPT of megatron-core, with its own DDP, optimizers and schedules."""

from unittest import mock

import torch

from tests.cuda.cases.common import DEVICE

with (
    # megatron-core reads this name without using it, and torch 2.16 lacks it.
    mock.patch("torch.jit.script", lambda function: function, create=True),
    # It replaces this function with one that cannot unpickle tensors, which other cases need.
    mock.patch("torch.storage._load_from_bytes"),
):
    from megatron.core import parallel_state
    from megatron.core.distributed import (
        DistributedDataParallel,
        DistributedDataParallelConfig,
        finalize_model_grads,
    )
    from megatron.core.models.gpt import GPTModel
    from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
    from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
    from megatron.core.pipeline_parallel import get_forward_backward_func
    from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
    from megatron.core.transformer import TransformerConfig

ROWS, LENGTH, VOCABULARY = 2, 8, 128


def _make_model(layout, options):
    torch.manual_seed(0)
    model_parallel_cuda_manual_seed(0)
    config = TransformerConfig(
        num_layers=2,
        hidden_size=128,
        num_attention_heads=2,
        use_cpu_initialization=True,
        pipeline_dtype=torch.float32,
        finalize_model_grads_func=finalize_model_grads,
        **layout,
    )
    model = GPTModel(
        config,
        get_gpt_layer_local_spec(),
        VOCABULARY,
        LENGTH,
        pre_process=parallel_state.is_pipeline_first_stage(),
        post_process=parallel_state.is_pipeline_last_stage(),
    )
    buckets = DistributedDataParallelConfig(bucket_size=100_000, **options)
    model = DistributedDataParallel(config, buckets, model.to(DEVICE))
    config.no_sync_func = model.no_sync
    return model


def _forward(batches, model):
    tokens = next(batches).to(DEVICE)
    positions = torch.arange(LENGTH, device=DEVICE).expand_as(tokens)
    output = model(tokens, positions, None, labels=tokens.roll(-1, 1))
    return output, lambda losses: (losses.mean(), losses.mean().item())


@torch.compiler.set_stance("force_eager")  # its fused functions would need Triton
def _train(tensors=1, stages=1, **options):
    """Return the losses and the gradients' norm of each step."""
    layout = {"tensor_model_parallel_size": tensors, "pipeline_model_parallel_size": stages}
    parallel_state.destroy_model_parallel()
    parallel_state.initialize_model_parallel(**layout, order="tp-pp-dp")  # replicas span machines
    model = _make_model(layout, options)
    is_sharded = model.ddp_config.use_distributed_optimizer
    config = OptimizerConfig(lr=1e-3, adam_eps=1e-4, use_distributed_optimizer=is_sharded)
    optimizer = get_megatron_optimizer(config, [model])
    generator = torch.Generator().manual_seed(parallel_state.get_data_parallel_rank())
    batches, values = torch.randint(VOCABULARY, (2, ROWS, LENGTH), generator=generator), []
    for _ in range(4):
        model.zero_grad_buffer()
        optimizer.zero_grad()
        losses = get_forward_backward_func()(
            forward_step_func=_forward,
            data_iterator=iter(batches),
            model=model,
            num_microbatches=len(batches),
            seq_length=LENGTH,
            micro_batch_size=ROWS,
        )
        has_stepped, norm, _ = optimizer.step()
        assert has_stepped
        values.append([losses, float(norm)])
    return values


def ddp():
    return _train(overlap_grad_reduce=True)


def ddp_with_a_pipeline():
    return _train(stages=2, average_in_collective=True)


def distributed_optimizer():
    overlap = {"overlap_grad_reduce": True, "overlap_param_gather": True}
    return _train(use_distributed_optimizer=True, **overlap)


def distributed_optimizer_with_tensor_parallelism():
    return _train(tensors=2, use_distributed_optimizer=True)
