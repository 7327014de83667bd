"""Mixture-of-experts layers and expert parallelism."""

from __future__ import annotations

from typing import Any

from torch import nn
from torch.optim import Optimizer

from gradsum.worker.calls.client import Client
from gradsum.worker.model_parallel.moe.balance import BiasBalancer, balance_loss
from gradsum.worker.model_parallel.moe.layer import MoELayer
from gradsum.worker.model_parallel.moe.replace import Predicate, replace_blocks
from gradsum.worker.model_parallel.moe.shard import shard_model
from gradsum.worker.model_parallel.moe.statistics import RoutingStats, stats
from gradsum.worker.session.global_session import default

__all__ = ["LossFreeBalancer", "MoE", "RoutingStats", "balance_loss", "replace", "shard", "stats"]


def shard[Model: nn.Module](model: Model, replicas: int = 1, *, by_machine: bool = False) -> Model:
    """Split the experts of a model over all ranks.

    Call it on all ranks, before creating the optimizer. Afterwards all ranks must make every
    forward and backward pass, because tokens are sent to the ranks that hold their experts.
    Parameter names do not change. Hugging Face's balance loss is computed over the global batch.
    LoRA adapters are split with their experts, whether they are added before or afterwards.

    Args:
        model: The whole model: one from Hugging Face, or one with ``MoE`` layers. It can be on the
            meta device.
        replicas: The number of copies of each expert. It must divide the number of ranks.
        by_machine: Whether to send a token once to each machine instead of once to each rank, and
            to sum its results there. This saves bytes between machines, and rounds differently.

    Returns:
        The same model, modified in place.

    Raises:
        UsageError: If the model has no experts that can be split, is already sharded, or already
            has an optimizer.
        MismatchError: If the ranks pass different experts or arguments.
    """
    shard_model(default.get(), model, replicas, by_machine=by_machine)
    return model


class MoE(MoELayer):
    __doc__ = MoELayer.__doc__

    def get_client(self) -> Client | None:
        """Return this process's client, or None outside a job."""
        return default.client


def replace[Model: nn.Module](
    model: Model, num_experts: int, predicate: Predicate | None = None, **options: Any
) -> Model:
    """Replace the feed-forward blocks of a dense model with ``MoE`` layers (upcycling).

    Every expert starts as a copy of its block, a token's weights sum to 1, and shared experts start
    with a zero output. The model therefore computes the same function, unless a capacity drops
    tokens. Call it before ``shard`` and before creating the optimizer.

    Args:
        model: The dense model. Blocks of GPT-2, Llama, Mistral, Qwen, Gemma and Granite become
            grouped experts; others are copied as modules.
        num_experts: The number of experts per block.
        predicate: Selects blocks, given a module's qualified name and the module. A block must
            process each token independently. Default: all modules named ``mlp``.
        **options: Arguments of ``MoE``, such as ``top_k``, ``gate`` or ``shared_experts``.

    Returns:
        The same model, modified in place.

    Raises:
        UsageError: If no block is selected, or the model already has an optimizer.
    """
    replace_blocks(default.client, MoE, model, num_experts, predicate, **options)
    return model


class LossFreeBalancer(BiasBalancer):
    """Balances the load of experts with a routing bias instead of a loss, as in DeepSeek-V3.

    After each optimizer step, an expert's bias rises by ``rate`` if it was chosen less often than
    the mean, and falls if more often. The counts cover the training passes of all ranks since the
    previous step, without padding. A step that GradScaler skips changes nothing. The bias is part
    of the model's state dict.

    Create it on all ranks. It stays active until ``close()``, even without a reference to it.

    Args:
        model: A model with ``MoE`` layers, or one from Hugging Face whose routers have an
            ``e_score_correction_bias``. Its ``attention_mask`` keyword argument marks padding.
        optimizer: The optimizer whose steps trigger the update.
        rate: The size of an update. The attribute ``rate`` can be changed later.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, rate: float = 1e-3) -> None:
        super().__init__(default.get(), model, optimizer, rate)
