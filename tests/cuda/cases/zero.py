"""DeepSpeed's ZeRO with overlapped communication. A second engine resumes from a checkpoint."""

import deepspeed
import torch
from deepspeed.utils import safe_get_full_fp32_param

from tests.cuda.cases.common import BF16, compute_loss, make_batch, make_model, within


def _make_engine(stage, dtype, layers=3, **options):
    config = {
        "zero_optimization": {
            "stage": stage,
            "overlap_comm": True,
            "reduce_bucket_size": 100_000,
            "allgather_bucket_size": 1_000_000,
            # By default, ZeRO-3 would keep so small a model whole.
            "stage3_param_persistence_threshold": 1000,
            "stage3_max_reuse_distance": 0,
            "stage3_prefetch_bucket_size": 70_000,
            **options,
        },
        "bf16": {"enabled": dtype == torch.bfloat16},
        "train_micro_batch_size_per_gpu": 8,
        "gradient_clipping": 1.0,
    }
    model = make_model(layers=layers)
    optimizer = torch.optim.AdamW(model.parameters(), eps=1e-4)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def _take_steps(engine, dtype):
    """Return the losses and the gradients' norms, since Adam's steps hide their scale."""
    values = []
    for _ in range(4):
        loss = compute_loss(engine(make_batch().to(dtype)))
        engine.backward(loss)
        engine.step()
        values.append([loss.item(), float(engine.get_global_grad_norm())])
    return values


def _train_and_resume(stage, dtype):
    folder = f"zero{stage}-{dtype}"
    engine = _make_engine(stage, dtype)
    values = _take_steps(engine, dtype)
    engine.save_checkpoint(folder)
    engine = _make_engine(stage, dtype)
    engine.load_checkpoint(folder)
    values += _take_steps(engine, dtype)
    return [values, [safe_get_full_fp32_param(each).norm().item() for each in engine.parameters()]]


def stage2():
    return _train_and_resume(2, torch.float32)


@within(BF16)
def stage2_bf16():
    return _train_and_resume(2, torch.bfloat16)


def stage3():
    return _train_and_resume(3, torch.float32)


@within(BF16)
def stage3_bf16():
    return _train_and_resume(3, torch.bfloat16)
