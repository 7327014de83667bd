"""Splits the experts of a model over the ranks."""

from __future__ import annotations

import functools
import gc
import inspect
import itertools
from collections import Counter
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.parametrize import is_parametrized

from gradsum.errors import MismatchError, UsageError
from gradsum.integers import require_int
from gradsum.worker.calls.client import Client
from gradsum.worker.exchange import open_exchange
from gradsum.worker.tensors.dynamo import untraced
from gradsum.worker.tensors.holders import Holders, refuse_split, set_holders
from gradsum.worker.training.moe.dispatch import run_experts
from gradsum.worker.training.moe.experts import ExpertList
from gradsum.worker.training.moe.huggingface import use_global_balance_loss
from gradsum.worker.training.moe.placement import Sharding
from gradsum.worker.training.sharded.guards import guard_state_dicts
from gradsum.worker.training.sharded.patches import mark_split

_SHARED = "post_expert_norm."  # Hugging Face applies this child to the output of every expert


def shard_model(client: Client, model: nn.Module, replicas: int = 1) -> None:
    """Keep only this rank's experts in ``model``; see ``gradsum.moe.shard``."""
    if not isinstance(model, nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, got {type(model).__name__}")
    model = getattr(model, "_orig_mod", model)  # torch.compile
    replicas = require_int(replicas, "replicas", 1)
    if client.session.size % replicas:
        raise UsageError(
            f"replicas={replicas} must divide the number of ranks, {client.session.size}"
        )
    if client.session.elastic:
        raise UsageError(
            "shard() does not support elastic jobs: a rank that leaves takes its experts with it",
            hint="use a fixed number of workers, and restart from gradsum.save_checkpoint()",
        )
    layers = _find_experts(model)
    _check_layers(model, layers)
    check_unwrapped(client, layers, "shard")

    exchange = open_exchange(client)
    world = exchange.group()
    summary = [f"replicas={replicas}", *itertools.starmap(_describe, layers.items())]
    summaries = world.all_gather_object(summary, "gradsum.moe.shard()")
    for rank, other in zip(world.ranks, summaries, strict=True):
        for first, second in itertools.zip_longest(summaries[0], other, fillvalue="no such layer"):
            if first != second:
                raise MismatchError(
                    f"shard() got {first} on rank {world.ranks[0]}, but {second} on rank {rank}",
                    hint="pass the same model and arguments on all ranks",
                )

    mark_split(client)
    size = world.size // replicas
    start = world.index // size * size
    group = world if replicas == 1 else exchange.group(world.ranks[start : start + size])
    for name, experts in layers.items():
        sharding = Sharding(name, experts.num_experts, group, world, client.session.notes)
        _shard_layer(experts, sharding)
    if group.size > 1:
        guard_state_dicts(model, client.session.rank)
    if world.size > 1:
        use_global_balance_loss(model, sharding)


def _shard_layer(experts: Any, sharding: Sharding) -> None:
    local, rows = sharding.local_experts, None
    if isinstance(experts, ExpertList):
        for index in range(sharding.num_experts):
            if index not in local:
                delattr(experts, str(index))
    else:
        rows = local.start, local.stop, sharding.num_experts
    for path, tensor in _named_tensors(experts):
        parent, _, attribute = path.rpartition(".")
        owner = experts.get_submodule(parent)
        if rows:
            part = tensor.detach()
            if len(local) < len(tensor):
                part = part[local.start : local.stop].clone()
            if isinstance(tensor, nn.Parameter):
                part = nn.Parameter(part, tensor.requires_grad)
            vars(part).update(vars(tensor))
            setattr(owner, attribute, part)
        name = f"{sharding.name}.{path}".lstrip(".")
        holders = Holders(name, sharding.holders, 1 / sharding.world.size, rows)
        set_holders(owner, attribute, holders)
    experts.num_experts, experts.sharding = len(local), sharding
    experts.__class__ = _make_sharded_class(experts.__class__)


@functools.cache
def _make_sharded_class(cls: Any) -> type:
    """Derive a class whose ``forward`` takes global expert indices."""

    @untraced
    def forward(self: Any, *args: Any, **kwargs: Any) -> Tensor:
        if is_parametrized(self):
            raise UsageError(
                f"the sharded experts {self.sharding.name!r} have a parametrization or an adapter",
                hint="apply adapters such as LoRA only to layers other than the experts",
            )
        if kwargs:
            args = inspect.signature(cls.forward).bind(self, *args, **kwargs).args[1:]
        return run_experts(self, self.sharding, cls.forward, *args)

    return type(cls.__name__, (cls,), {"forward": forward})


def _find_experts(model: nn.Module) -> dict[str, Any]:
    """Return the modules that have the experts interface, by name."""
    layers = {}
    for name, module in model.named_modules():
        if isinstance(getattr(module, "sharding", None), Sharding):
            raise UsageError(f"{name!r} is already sharded", hint="call shard() once for a model")
        if isinstance(getattr(module, "num_experts", None), int):
            arguments = list(inspect.signature(module.forward).parameters)
            if len(arguments) == 3 and (name.endswith("experts") or arguments[1] == "top_k_index"):
                layers[name] = module
    if not layers:
        raise UsageError(
            f"{type(model).__name__} has no experts: no module has num_experts and "
            "forward(hidden_states, top_k_index, top_k_weights)",
            hint="Hugging Face models need transformers 5 or later; "
            "gradsum.moe.replace() adds experts to a dense model",
        )
    return layers


def _check_layers(model: nn.Module, layers: dict[str, Any]) -> None:
    """Raise an error if any layer cannot be split by expert."""
    refuse_split(model.parameters(), "shard()", "use one kind of model parallelism at a time")
    uses = Counter(id(tensor) for _, tensor in _named_tensors(model))
    for name, experts in layers.items():
        count, stacked = experts.num_experts, not isinstance(experts, ExpertList)
        block = model.get_submodule(name.rpartition(".")[0])
        for router in (block, *block.children()):
            if isinstance(top_k := getattr(router, "top_k", None), int) and top_k > count:
                raise UsageError(f"top_k={top_k} exceeds the {count} experts of {name!r}")
        for path, tensor in _named_tensors(experts):
            if type(tensor) not in (Tensor, nn.Parameter):
                problem = f"it is a {type(tensor).__name__}"
            elif uses[id(tensor)] > 1:
                problem = "it is tied to another tensor"
            elif stacked and (tensor.shape[:1] != (count,) or _is_listed(path)):
                problem = f"it has shape {list(tensor.shape)} and is no stack of {count} experts"
            elif "forward" in vars(experts) or hasattr(block, "base_layer"):
                problem = "another library has wrapped its module"
            else:
                continue
            raise UsageError(
                f"cannot shard {path!r} of {name!r}: {problem}",
                hint="experts need their own plain tensors of shape [experts, ...], without "
                "quantization, adapters, offloading or other kinds of model parallelism",
            )


def _is_listed(path: str) -> bool:
    """Return whether a tensor is in a numbered child, such as ``3`` or ``expert_3``."""
    return any(part.rpartition("_")[2].isdigit() for part in path.split(".")[:-1])


def check_unwrapped(client: Client | None, layers: dict[str, Any], call: str) -> None:
    """Raise an error if an optimizer or a wrapper refers to the parameters to be replaced."""
    keys = {id(p) for experts in layers.values() for p in experts.parameters()}

    def find_user() -> str | None:
        # Parameters do not know their optimizers, but each instance refers to its class.
        classes = [*_subclasses(torch.optim.Optimizer), *_subclasses(DistributedDataParallel)]
        for user in [*gc.get_referrers(*classes), *(client.parallel_models if client else ())]:
            if issubclass(type(user), torch.optim.Optimizer):
                groups = vars(user).get("param_groups", ())
                if any(id(p) in keys for group in groups for p in group["params"]):
                    return f"the optimizer ({type(user).__name__})"
            elif issubclass(type(user), nn.Module) and keys & set(map(id, user.parameters())):
                return "DistributedDataParallel"
        return None

    if find_user():
        gc.collect()  # it may be garbage
        if user := find_user():
            raise UsageError(
                f"{call}() was called after {user} was created",
                hint=f"call gradsum.moe.{call}(model) first: it replaces parameters",
            )


def _subclasses(cls: type[object]) -> Iterator[type]:
    yield cls
    for subclass in cls.__subclasses__():
        yield from _subclasses(subclass)


def _named_tensors(module: nn.Module) -> list[tuple[str, Tensor]]:
    """Return all parameters and buffers, except those that the experts of a layer share."""
    tensors = itertools.chain(
        module.named_parameters(remove_duplicate=False),
        module.named_buffers(remove_duplicate=False),
    )
    return [(path, tensor) for path, tensor in tensors if not path.startswith(_SHARED)]


def _describe(name: str, experts: Any) -> str:
    tensors = [tensor for _, tensor in _named_tensors(experts)]
    dtypes = ", ".join(sorted({str(tensor.dtype) for tensor in tensors}))
    elements = sum(tensor.numel() for tensor in tensors)
    return f"{name!r} with {experts.num_experts} experts ({elements} elements of {dtypes})"
