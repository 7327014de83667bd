"""What ranks tell each other at a fence, and from which of them a job therefore starts.

Nodes may see different disks, so they start from the newest checkpoint. Single workers share one,
and start from the lowest rank that has loaded its own part of it.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from gradsum.errors import MismatchError, PeerLost
from gradsum.ranges import format_ranges
from gradsum.strict import warn_of_result
from gradsum.worker.calls import counterparts
from gradsum.worker.calls.agreement import format_by_rank
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.ddp import get_ignored_names, is_ignored_by_ddp
from gradsum.worker.elastic.sample_stream import ElasticStream
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.elastic.saved_state import SHARD_HINT
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.events import get_record
from gradsum.worker.steps.optimizer_wrappers import parameters_of, unwrap_optimizer
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.steps.parts import Parts, find_zero_shard
from gradsum.worker.tensors.saved_state import unpack_entry

_LOG = logging.getLogger("gradsum.worker")


class Standing(NamedTuple):
    """What a rank tells the others at a fence.

    Attributes:
        begins: Whether its State has yet to get the job's.
        joins: Whether it has just been admitted to a running job.
        position: Its step and epoch, and whether they are from a checkpoint.
        has_own: Whether that checkpoint had this rank's own state.
        weights: The ``digest_weights`` of a rank that starts the job.
        was_written: Whether those differ from the weights that it had loaded.
        has_frozen: Whether it has hashes of frozen tensors.
        has_drifted: See ``History``.
        replica: The ``digest_replica`` of a rank that resumes.
        restored: Its ``count_restored``.
    """

    begins: bool
    joins: bool
    position: tuple[int, int, bool]
    has_own: bool
    weights: bytes = b""
    was_written: bool = False
    has_frozen: bool = False
    has_drifted: bool = False
    replica: bytes = b""
    restored: int = 0


def find_whole_node(client: Client) -> Node | None:
    """Return this rank's node if each node holds the whole State, which a split model precludes."""
    return None if client.split else client.features.find(Node)


def name_parameters(parts: Parts) -> list[tuple[str, torch.Tensor]]:
    """Return the parameters of all modules, with their names in errors."""
    return [pair for name, part in parts.modules.items() for pair in part.named_parameters(name)]


def digest_weights(client: Client, parts: Parts) -> bytes:
    """Return a hash of this rank's parameters."""
    checksums = counterparts.compute_checksums(client, name_parameters(parts), own=True)
    return counterparts.digest_checksums(checksums)


def digest_replica(client: Client, parts: Parts) -> bytes:
    """Return a hash of the data position and of the parameters that the job keeps equal.

    It is empty under local steps, where nodes differ by design.
    """
    if _has_local_steps(client, parts):
        return b""
    named = name_parameters(parts)
    summed = _find_summed(client, parts)
    if not (named := [(name, p) for name, p in named if id(p) in summed]):
        return b""  # the script keeps its nodes in step itself, if at all
    ignored = {
        id(p)
        for part in parts.modules.values()
        for module in part.modules()
        if (names := get_ignored_names(module))
        for name, p in module.named_parameters()
        if name in names or f".{name}" in names
    }
    named = [(name, p) for name, p in named if id(p) not in ignored and not is_ignored_by_ddp(p)]
    numbers = counterparts.compute_checksums(client, named, own=True)
    for part in parts.values():
        if isinstance(part, ElasticStream):  # whose state dict would begin to read
            numbers += part.position
        elif isinstance(part, ElasticSampler):
            saved = part.state_dict()
            numbers += [saved["epoch"], saved["cursor"]]
    return counterparts.digest_checksums(numbers)


def _find_summed(client: Client, parts: Parts) -> set[int]:
    """Return the IDs of the parameters whose gradients the job sums."""
    summed = {id(p) for optimizer in client.optimizers() for p in parameters_of(optimizer)}
    if (parallel := client.features.find(ParallelModels)) is not None:
        summed |= {id(p) for model in parallel.models for p in model.parameters()}
    return summed | {id(p) for name in parts.list_sharded() for p in parts.list_tensors(name)}


def _has_local_steps(client: Client, parts: Parts) -> bool:
    """Return whether ranks step on their own, or did so in the checkpoint that was loaded."""
    for optimizer in parts.optimizers.values():
        shared, _ = unpack_entry(get_record(unwrap_optimizer(optimizer)).loaded, 0)
        if any(name.startswith("local_sgd") for name in shared):
            return True
    return bool(client.features.select(LocalStepper))


def count_restored(client: Client, parts: Parts) -> int:
    """Return how many optimizers and schedulers have stepped. A checkpoint may omit them.

    Those of a model that each node trains for itself, such as a probe, do not count.
    """
    summed = _find_summed(client, parts)

    def is_shared(optimizer: Optimizer) -> bool:
        return not summed or any(id(p) in summed for p in parameters_of(optimizer))

    shared = filter(is_shared, parts.optimizers.values())
    optimizers = [find_zero_shard(part) or part for part in shared]
    schedulers = [part for part in parts.values() if isinstance(part, LRScheduler)]
    schedulers = [each for each in schedulers if is_shared(each.optimizer)]
    stepped = [any(unwrap_optimizer(optimizer).state.values()) for optimizer in optimizers]
    stepped += [getattr(each, "last_epoch", 0) > 0 for each in schedulers]
    return sum(stepped)


def choose_node_roots(node: Node, parts: Parts, standings: dict[int, Standing]) -> list[int]:
    """Return the ranks from which nodes can start, best first; none if all have resumed alike."""
    positions = {rank: standing.position for rank, standing in standings.items()}
    contents = {
        number: tuple(
            (standings[rank].replica, standings[rank].restored)
            for rank in range(number * node.size, (number + 1) * node.size)
        )
        for number in node.list_nodes(standings)
    }
    have_resumed = len(set(positions.values())) == 1 and all(s.has_own for s in standings.values())
    if have_resumed:
        is_compared = all(standing.replica for standing in standings.values())
        if not is_compared or len(set(contents.values())) == 1:
            return []
    if all(standing.joins for standing in standings.values()):
        if not any(map(any, positions.values())):
            raise PeerLost(
                "all nodes that held the job's state were lost before node "
                f"{format_ranges(node.list_nodes(standings))} could receive it",
                hint="start the job again from its last checkpoint",
            )
        _LOG.warning("all nodes that held the job's state were lost: resuming a checkpoint")
    newest = _list_newest(node, parts, standings)
    restored = {n: sum(count for _, count in content) for n, content in contents.items()}
    newest.sort(key=lambda rank: (-restored[rank // node.size], not standings[rank].has_own, rank))
    best: dict[int, int] = {}
    for rank in newest:
        best.setdefault(rank // node.size, rank)
    first = newest[0] // node.size
    # Weights arrive in place, so a node with other ones is left with a mixture if the first fails.
    alike = [number for number in best if contents[number] == contents[first]]
    if have_resumed and node.rank == newest[0]:
        _LOG.warning(
            "node %s has resumed step %d with other weights, optimizer state or data position "
            "than node %d, whose state all nodes now get",
            format_ranges(number for number in contents if number not in alike),
            positions[node.rank][0],
            first,
        )
    return [best[number] for number in alike]


def _list_newest(node: Node, parts: Parts, standings: dict[int, Standing]) -> list[int]:
    """Return the ranks with the latest position, without nodes whose shards do not match."""
    usable = positions = {rank: standing.position for rank, standing in standings.items()}
    if sharded := parts.list_sharded():
        torn = node.list_nodes(r for r in usable if usable[r] != usable[r - r % node.size])
        usable = {r: position for r, position in usable.items() if r // node.size not in torn}
        if torn and not any(map(any, usable.values())):
            steps = {rank: f"step {position[0]}" for rank, position in positions.items()}
            raise MismatchError(
                f"{sharded[0]!r} is sharded, but the ranks of node {torn[0]} have not loaded "
                f"the same checkpoint: {format_by_rank(steps)}",
                hint="use gradsum.save_checkpoint, which is atomic for a whole node",
            )
    newest = max(usable.values())
    older = {s.weights for s in standings.values() if s.position < newest}
    for rank, standing in standings.items():
        if standing.position == newest and standing.was_written and standing.weights in older:
            raise MismatchError(
                f"node {rank // node.size} has loaded the newest checkpoint, but its weights "
                "were then replaced with those of a node that has not",
                hint="load the checkpoint after attach() and broadcast_parameters()",
            )
    return [rank for rank, position in usable.items() if position == newest]


def warn_if_ahead(node: Node, standings: dict[int, Standing]) -> None:
    """Warn if this node joins with a checkpoint that is newer than the running job."""
    own = standings[node.rank]
    step = max(each.position[0] for each in standings.values() if not each.begins)
    if own.joins and own.position[2] and own.position[0] > step and not node.local_rank:
        warn_of_result(
            _LOG,
            "node %d has loaded step %d, but gets the state of the running job at step %d: to "
            "keep those steps, stop the job before it saves, and start all nodes together",
            node.number,
            own.position[0],
            step,
        )


def choose_worker_roots(standings: dict[int, Standing]) -> list[int]:
    """Return the ranks from which workers can start, best first; none if all have resumed."""
    loaded = {
        rank: f"step {standing.position[0]}, epoch {standing.position[1]}"
        for rank, standing in standings.items()
        if standing.has_own
    }
    if len(set(loaded.values())) > 1:
        raise MismatchError(
            f"ranks have loaded different checkpoints: {format_by_rank(loaded)}",
            hint="load the newest one that all ranks have saved, or one rank's on all of them",
        )
    if len(loaded) == len(standings):
        return []
    return sorted(standings, key=lambda rank: (rank not in loaded, rank))


def require_shards(sharded: list[str], standings: dict[int, Standing]) -> None:
    """Raise MismatchError if only some single workers have loaded their shards."""
    missing = [rank for rank, standing in standings.items() if not standing.position[2]]
    if sharded and missing and any(standing.has_own for standing in standings.values()):
        raise MismatchError(
            f"{sharded[0]!r} is sharded, but ranks {missing} have not loaded the checkpoint",
            hint=SHARD_HINT,
        )
