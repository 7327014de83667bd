"""Splits the experts of a model over the ranks."""

from __future__ import annotations

import functools
import gc
import inspect
import itertools
import socket
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.parametrize import is_parametrized

from gradsum.errors import MismatchError, UsageError
from gradsum.integers import require_int
from gradsum.proto.shm.segment import machine
from gradsum.system.garbage import collect_garbage
from gradsum.worker.calls.client import Client
from gradsum.worker.compat import patches
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.modules import unwrap_compiled
from gradsum.worker.exchange import open_exchange
from gradsum.worker.features.conflicts import EXPERT_SHARDS, require_compatible
from gradsum.worker.model_parallel.moe.adapters import (
    check_wrappers,
    is_from_peft,
    list_wrappers,
    patch_peft,
    shard_adapters,
)
from gradsum.worker.model_parallel.moe.dispatch import run_experts
from gradsum.worker.model_parallel.moe.experts import ExpertList
from gradsum.worker.model_parallel.moe.families import Family, find_experts, get_family
from gradsum.worker.model_parallel.moe.generation import patch_generate
from gradsum.worker.model_parallel.moe.huggingface import use_global_balance_loss
from gradsum.worker.model_parallel.moe.layer import MoELayer
from gradsum.worker.model_parallel.moe.layer_trial import compare_layers
from gradsum.worker.model_parallel.moe.machines import Advice, Machines
from gradsum.worker.model_parallel.moe.placement import (
    Sharding,
    find_sharded,
    keep_local_rows,
    list_expert_tensors,
    update_names,
)
from gradsum.worker.model_parallel.moe.whole_copies import watch_whole_copies
from gradsum.worker.model_parallel.split.marking import mark_split
from gradsum.worker.model_parallel.split.sharded_models import mark_sharded
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.tensors.holders import set_holders


def shard_model(
    client: Client, model: nn.Module, replicas: int = 1, *, by_machine: bool = False
) -> None:
    """Keep only this rank's experts in ``model``; see ``gradsum.moe.shard``."""
    if not isinstance(model, nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, got {type(model).__name__}")
    model = unwrap_compiled(model)
    replicas = require_int(replicas, "replicas", 1)
    if client.session.size % replicas:
        raise UsageError(
            f"replicas={replicas} must divide the number of ranks, {client.session.size}"
        )
    require_compatible(EXPERT_SHARDS, client.features)
    if sharded := list(find_sharded(model)):
        raise UsageError(f"{sharded[0]!r} is already sharded", hint="call shard() once for a model")
    layers = find_experts(model)
    _prepare_layers(model, layers, client.session.size // replicas)
    outermost = {name: [layer, *list_wrappers(model, name)][-1] for name, layer in layers.items()}
    check_unwrapped(client, outermost, "shard")

    exchange = open_exchange(client)
    world = exchange.group()
    summary = [f"replicas={replicas}", *itertools.starmap(_describe, layers.items())]
    summary += [f"{n!r} of shape {list(p.shape)}" for n, p in _list_adapters(outermost)]
    two_hops = [name for name in layers if by_machine or _asks_for_two_hops(model, name)]
    summary.insert(1, f"by_machine=True for {two_hops}" if two_hops else "by_machine=False")
    host = machine() or socket.gethostname()
    gathered = world.all_gather_object((summary, host), "gradsum.moe.shard()")
    summaries, hosts = zip(*gathered, strict=True)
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
    # These may refuse, so they precede any change of the model.
    if world.size > 1:
        patch_generate()
    if group.size > 1:
        patch_peft()
        patches.SYNC_REFERENCE.install(_shard_reference)
    kinds = {type(experts) for experts in layers.values()}
    machines = Machines(hosts[start : start + size], group.index)
    advice = Advice(machines) if world.index == 0 else None
    for name, experts in layers.items():
        count = get_family(experts).count_experts(experts)
        sharding = Sharding(name, count, group, world, client.session.notes)
        if machines.allows_two_hops and name in two_hops:
            sharding = replace(sharding, machines=machines)
        elif machines.allows_two_hops:
            sharding = replace(sharding, advice=advice)
        _shard_layer(model, name, sharding)
    if group.size > 1:
        watch_whole_copies(client, kinds, list(layers.values()))
    _finish_sharding(model)
    if world.size > 1:
        mark_sharded(model)
        use_global_balance_loss(model, experts.sharding)


def _asks_for_two_hops(model: nn.Module, name: str) -> bool:
    block = _get_block(model, name)
    return isinstance(block, MoELayer) and block.sends_by_machine


def _shard_layer(model: nn.Module, name: str, sharding: Sharding) -> None:
    experts: Any = model.get_submodule(name)
    local, family = sharding.local_experts, get_family(experts)
    is_list = isinstance(experts, ExpertList)
    if is_list:
        experts.had_adapters = any(map(is_from_peft, experts.modules()))
        for index in set(range(sharding.num_experts)) - set(local):
            delattr(experts, str(index))
    for path, _ in list_expert_tensors(experts):
        parent, _, attribute = path.rpartition(".")
        owner = experts.get_submodule(parent)
        if is_list:
            set_holders(owner, attribute, sharding.make_holders(None))
        else:
            keep_local_rows(owner, attribute, sharding, family.count_rows(experts))
    family.adapt_experts(experts, len(local))
    family.adapt_block(_get_block(model, name))
    experts.sharding = sharding
    experts.__class__ = _make_sharded_class(experts.__class__, family)


def _finish_sharding(model: nn.Module) -> None:
    update_names(model)
    shard_adapters(model)


def _get_block(model: nn.Module, name: str) -> nn.Module:
    """Return the module that calls the experts ``name``."""
    parent = name.rpartition(".")[0]
    block = model.get_submodule(parent)
    is_wrapper = is_from_peft(block) or parent.endswith(".modules_to_save")
    return _get_block(model, parent) if parent and is_wrapper else block


@functools.cache
def _make_sharded_class(cls: Any, family: Family) -> type:
    """Derive a class whose ``forward`` takes global expert indices."""

    @untraced
    def forward(self: Any, *args: Any, **kwargs: Any) -> Tensor:
        chains = self.parametrizations.values() if is_parametrized(self) else ()
        if not all(is_from_peft(step) for chain in chains for step in chain):
            raise UsageError(
                f"the sharded experts {self.sharding.name!r} have a parametrization",
                hint="remove it: the only adapters that work on experts are those of peft's LoRA",
            )
        if kwargs:
            args = inspect.signature(cls.forward).bind(self, *args, **kwargs).args[1:]
        dispatch = functools.partial(run_experts, self, self.sharding)
        return family.run(self, dispatch, cls.forward, *args)

    return type(cls.__name__, (cls,), {"forward": forward})


def _shard_reference(original: Any, callback: Any, *args: Any, **kwargs: Any) -> Any:
    """Shard TRL's reference model like the policy, whose parameters are mixed into it."""
    reference = unwrap_compiled(callback.ref_model)
    layers = find_sharded(kwargs["model"])
    if layers and reference is not None and not find_sharded(reference):
        unsharded = find_experts(reference)
        size = next(iter(layers.values())).sharding.group.size
        _prepare_layers(reference, unsharded, size)
        for name, experts in zip(unsharded, layers.values(), strict=True):
            _shard_layer(reference, name, replace(experts.sharding, name=name, notes={}))
        _finish_sharding(reference)
    return original(callback, *args, **kwargs)


def _prepare_layers(model: nn.Module, layers: dict[str, Any], size: int) -> None:
    """Find the tensors to split over ``size`` ranks, or raise an error if outputs would change."""
    _check_layers(model, layers)
    compare_layers(layers, {name: _get_block(model, name) for name in layers}, size)
    _check_layers(model, layers)  # the comparison may have found more stacks


def _check_layers(model: nn.Module, layers: dict[str, Any]) -> None:
    """Raise an error if any layer cannot be split by expert."""
    require_compatible(EXPERT_SHARDS, None, model.parameters())
    uses = Counter(id(tensor) for _, tensor in list_expert_tensors(model))
    for name, experts in layers.items():
        family, stacked = get_family(experts), not isinstance(experts, ExpertList)
        count, block = family.count_experts(experts), _get_block(model, name)
        choices = family.count_choices(experts) + getattr(block, "zero_expert_num", 0)
        for router in (block, *block.children()):
            if isinstance(top_k := getattr(router, "top_k", None), int) and top_k > choices:
                raise UsageError(f"top_k={top_k} exceeds the {choices} experts of {name!r}")
        check_wrappers(model, name)
        for path, tensor in list_expert_tensors(experts):
            if type(tensor) not in (Tensor, nn.Parameter):
                problem = f"it is a {type(tensor).__name__}"
            elif uses[id(tensor)] > 1:
                problem = "it is tied to another tensor"
            elif stacked and _is_listed(path):
                problem = "each expert is a separate module"
            elif stacked and not family.is_stack(experts, tensor):
                problem = f"it has shape {list(tensor.shape)} and is no stack of {count} experts"
            elif "forward" in vars(experts):
                problem = "another library has wrapped its module"
            else:
                continue
            raise UsageError(
                f"cannot shard {path!r} of {name!r}: {problem}",
                hint="experts need their own plain tensors of shape [experts, ...], without "
                "quantization, offloading or other kinds of model parallelism",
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
        models = client.features.get(ParallelModels).models if client else ()
        for user in [*gc.get_referrers(*classes), *models]:
            if issubclass(type(user), torch.optim.Optimizer):
                groups = vars(user).get("param_groups", ())
                if any(id(p) in keys for group in groups for p in group["params"]):
                    return f"the optimizer ({type(user).__name__})"
            elif issubclass(type(user), nn.Module) and keys & set(map(id, user.parameters())):
                return "DistributedDataParallel"
        return None

    if find_user():
        collect_garbage()  # it may be garbage
        if user := find_user():
            raise UsageError(
                f"{call}() was called after {user} was created",
                hint=f"call gradsum.moe.{call}(model) first: it replaces parameters",
            )


def _subclasses(cls: type[object]) -> Iterator[type]:
    yield cls
    for subclass in cls.__subclasses__():
        yield from _subclasses(subclass)


def _list_adapters(outermost: dict[str, Any]) -> Iterator[tuple[str, Tensor]]:
    for name, module in outermost.items():
        yield from ((path, p) for path, p in module.named_parameters(name) if ".lora_" in path)


def _describe(name: str, experts: Any) -> str:
    tensors = [tensor for _, tensor in list_expert_tensors(experts)]
    dtypes = ", ".join(sorted({str(tensor.dtype) for tensor in tensors}))
    elements = sum(tensor.numel() for tensor in tensors)
    count = get_family(experts).count_experts(experts)
    return f"{name!r} with {count} experts ({elements} elements of {dtypes})"
