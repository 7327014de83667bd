"""Communication hook for torch's FSDP2: the model is sharded in each node, summed between nodes.

FSDP reduces and scatters gradients over the ranks of one mesh. The service then sums what is left
on each rank over the ranks that hold the same shard. Rules:

- All meshes have the same shape, and ranks at the same place in their meshes hold the same shard.
- The first module of a backward pass is the fence point: no sum of the model is in flight there.
- Names that older versions of torch lack are imported for sharded models only.
"""

from __future__ import annotations

from typing import Any

import torch

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls.allreduce import AllReduce, require_fixed
from gradsum.worker.calls.client import Client
from gradsum.worker.training.ddp.shard_sums import ShardSums


def is_fsdp_module(module: object) -> bool:
    """Whether ``fully_shard`` was called on the module itself."""
    kinds = type(module).__mro__
    return any(k.__name__ == "FSDPModule" and k.__module__.startswith("torch.") for k in kinds)


def attach(client: Client, model: torch.nn.Module) -> None:
    """Sum the model's shards between nodes. All ranks call it, for the same model."""
    client.session.check()
    if not hasattr(model, "set_all_reduce_hook"):
        raise UsageError(
            f"attach() of a sharded model needs torch 2.7 or newer, this is {torch.__version__}",
            hint="install a newer torch; DistributedDataParallel works with this one",
        )
    require_fixed(client.session, "FSDP")
    hooks, groups = ShardSums(client), _groups(client, model)
    module: Any
    for module in filter(is_fsdp_module, model.modules()):
        sums = groups.get(_mesh(module))
        if sums is not None:
            hooks.attach(module, sums)


def _mesh(module: Any) -> Any:
    """The mesh that a module's parameters are sharded over; None without sharded parameters."""
    from torch.distributed.tensor import DTensor

    found = (p.device_mesh for p in module.parameters() if isinstance(p, DTensor))
    return next(found, None)


def _groups(client: Client, model: torch.nn.Module) -> dict[Any, AllReduce | None]:
    """For each mesh the all-reduce over ranks with the same shard; None if there are no others."""
    session = client.session
    meshes = list(dict.fromkeys(map(_mesh, filter(is_fsdp_module, model.modules()))))
    found: dict[Any, AllReduce | None] = {}
    for mesh in filter(None, meshes):
        mine = (list(mesh.get_coordinate() or []), list(mesh.shape))
        seen = session.gather("fsdp mesh", mine)
        first = min(seen)
        odd = next((rank for rank in seen if seen[rank][1] != seen[first][1]), None)
        if odd is not None:
            raise MismatchError(
                f"rank {first} shards the model over a mesh of {seen[first][1]}, rank {odd} over "
                f"{seen[odd][1]}",
                hint="sums between nodes need the same number of ranks in each node",
            )
        ranks = [rank for rank in sorted(seen) if seen[rank] == seen[session.rank]]
        found[mesh] = AllReduce.among(client, ranks, "fsdp") if len(ranks) > 1 else None
    if not found:
        raise UsageError(
            "the model has no sharded parameters", hint="call fully_shard() before attach()"
        )
    return found
