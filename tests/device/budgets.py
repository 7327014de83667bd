"""How often each feature may make the host wait for the device. The manual shows this table."""

from typing import NamedTuple


class Budget(NamedTuple):
    feature: str
    limit: int
    unit: str = "step"
    needs_nccl: bool = False


BUDGETS = {
    "data_parallel": Budget(
        "`DistributedOptimizer`, DDP, FSDP2 and the backend, also with compression, and with "
        "`GradScaler` and a fused optimizer",
        0,
    ),
    "random_codings": Budget("`randomk` or `dithering` with `GradScaler` and a fused optimizer", 1),
    "local_steps": Budget("`LocalSGD`, `DiLoCo` and `slack`, between rounds", 1),
    "pipeline": Budget("a `Pipeline` stage, with any number of micro-batches", 2),
    "scaled_waves": Budget("in addition, `in_flight` with `GradScaler`", 1, "minibatch"),
    "experts": Budget(
        "sharded experts, with NCCL between all of their ranks",
        1,
        "layer and step",
        needs_nccl=True,
    ),
    "sparse": Budget("`sparse_gradients`", 0, "backward pass"),
    "sparse_clipping": Budget("`clip_grad_norm_` with `sparse_gradients`", 0, "call"),
    "hosted_lookup": Budget("a hosted table, for ids on the device", 1, "lookup or prefetch"),
    "hosted_step": Budget("a hosted table's update; twice as many with `GradScaler`", 1),
    "hosted_clipping": Budget("`clip_grad_norm_` with hosted tables", 2, "table and call"),
    "freezing": Budget("`AutoFreeze`, unless it measures norms or freezes blocks", 0),
    "freezing_norms": Budget("`AutoFreeze`; twice as many with `GradScaler`", 2, "measurement"),
    "feature_cache": Budget("the feature cache, unless it verifies its hits", 1),
}


def format_table():
    """Return the budgets as a Markdown table."""
    rows = [f"| {each.feature} | {each.limit} per {each.unit} |" for each in BUDGETS.values()]
    return "\n".join(["| feature | waits for the device, at most |", "|---|---|", *rows])
