"""RoundSynchronizer: averages deltas in rounds that all ranks send after the same steps."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls.counterparts import compute_checksums, digest_checksums
from gradsum.worker.compat.modules import get_unsaved_buffers
from gradsum.worker.data_parallel.local_sgd.fragment import Fragment
from gradsum.worker.data_parallel.local_sgd.outer_optimizer import OuterOptimizer
from gradsum.worker.data_parallel.local_sgd.replicas import ReplicaGroup, copy_to_host, digest
from gradsum.worker.data_parallel.local_sgd.schedule import SyncSchedule
from gradsum.worker.data_parallel.local_sgd.synchronizer import Synchronizer
from gradsum.worker.data_parallel.local_sgd.uncovered import UncoveredParameters
from gradsum.worker.data_parallel.local_sgd.votes import Votes
from gradsum.worker.data_parallel.sparse_option import find_tables, refuse_unknown_table
from gradsum.worker.steps.optimizer_wrappers import map_groups
from gradsum.worker.steps.parts import Resumed
from gradsum.worker.steps.state_entry import in_transit
from gradsum.worker.steps.tracker import Step, parameters_of
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.layouts import place_state
from gradsum.worker.tensors.saved_state import SavedState
from gradsum.worker.tensors.wire_bytes import host_copy, wire_bytes

_LOG = logging.getLogger("gradsum.worker")


class RoundSynchronizer(Synchronizer):
    """Implements local SGD, DiLoCo and bounded staleness by averaging parameter deltas.

    ``schedules`` has one entry per model fragment. ``eager`` applies each average as soon as it
    arrives, even before it is due. ``offload`` keeps the global parameters and the outer
    optimizer's state in host memory.
    """

    def __init__(
        self,
        group: ReplicaGroup,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module | None,
        schedules: Sequence[SyncSchedule],
        compressor: Compressor,
        *,
        outer: torch.optim.Optimizer | None = None,
        eager: bool = False,
        offload: bool = False,
    ) -> None:
        super().__init__(group, optimizer, model)
        self._outer = None if outer is None else OuterOptimizer(outer)
        for hook in self._outer.hooks if self._outer else ():
            self.cleanup.callback(hook.remove)
        self._compressor = compressor
        self._tables: set[torch.Tensor] = set()
        self._searched = 0  # the number of parameters when ``_tables`` was filled
        self._fragments = [
            Fragment(group, number, schedule, compressor, self._outer, offload, self._find_tables)
            for number, schedule in enumerate(schedules)
        ]
        # With slack, the model is optional and each optimizer answers for its own parameters.
        self._uncovered = UncoveredParameters(
            group.client, None if eager else model, self.optimizer
        )
        self.cleanup.callback(self._uncovered.close)
        self._votes = Votes(group, 2 * len(schedules) * (schedules[0].open + 1), self._uncovered)
        self._loaded: set[int] = set()  # the parameters that were loaded since the last step
        self._load_was_announced = False
        self._layout = repr(
            ([tuple(schedule) for schedule in schedules], outer is None, group.shard)
        )
        self._eager = eager
        # Whether each round leaves the ranks with equal weights.
        self._is_exact = len(schedules) == 1 and not (schedules[0].delay or compressor.coding)
        self._step = 0  # position in the schedules, which restart at each flush
        self._total = 0  # the same without restarts
        self._started = False
        self._preloaded: SavedState | None = None

    def start(self, named: list[tuple[str, torch.Tensor]]) -> None:
        self.tracker.restore()
        state, self._preloaded, self._started = self._preloaded, None, True
        if self.group.session.outside:  # its State will call ``restore``
            return
        if self.group.node is not None:
            state = self._share_newest(state)
        self.group.broadcast(named)
        positions = self.group.gather("checkpoint", state and state.shared["position"])
        if state is not None and all(position == positions[0] for position in positions):
            self._resume(state)
        else:
            self._restart()
        self.group.prefer(())
        self._votes.register(len(list(parameters_of(self.optimizer))))
        for fragment in self._fragments:
            fragment.register()
        self._uncovered.compute_fingerprint()

    def _share_newest(self, state: SavedState | None) -> SavedState | None:
        """Return the newest checkpoint of any node, and broadcast from its ranks. Collective."""
        steps = -1 if state is None else state.shared["position"][1]
        own = (*self.group.client.features.get(Resumed).position, steps)
        totals = self.group.session.gather("newest checkpoint of local steps", own)
        newest = [rank for rank, total in totals.items() if total == max(totals.values())]
        self.group.prefer(newest)
        if len(newest) == len(totals):
            return state
        common = self.group.broadcast_value(state and state.shared)
        if self.group.session.rank in newest:
            return state
        return None if common is None else SavedState(common, {})

    def _find_tables(self) -> set[torch.Tensor]:
        """Return the sparse embeddings whose unused rows the compression would move."""
        if not self._compressor.keeps_zeros and self._searched != len(self.parameters):
            self._tables, self._searched = find_tables(self.model), len(self.parameters)
        return self._tables

    def close(self) -> None:
        super().close()
        self._fragments = []  # frees their memory without waiting for the garbage collector

    def _restart(self) -> None:
        """Make the current weights the global ones, and regroup them in subsets of similar size."""
        self._votes.verify()
        self._votes.clear()
        self._step = self._total = 0
        for fragment in self._fragments:
            fragment.clear()
        if self._outer is not None:
            self._outer.broadcast_state(self.group)
        order: dict[torch.Tensor, int]
        order = {} if self.model is None else {p: i for i, p in enumerate(self.model.parameters())}
        self.parameters.clear()
        trainable = self.find_trainable().items()
        self.parameters.update(sorted(trainable, key=lambda item: order.get(item[1], 0)))
        count, before = len(self._fragments), 0
        total = max(sum(p.numel() for p in self.parameters.values()), 1)
        for index, parameter in self.parameters.items():
            middle = before + parameter.numel() / 2
            fragment = self._fragments[min(int(middle * count / total), count - 1)]
            fragment.add_parameter(index, parameter)
            fragment.set_common(index, parameter)
            before += parameter.numel()
        self.watch.mark()

    # -- steps -------------------------------------------------------------------------------------

    def inspect_parameters(self) -> None:
        if (load := self.watch.detect_load()) is not None:
            self._votes.propose_load(load, self.parameters)
            self._loaded.update(load.indices)
            self._load_was_announced |= load.announced and load.replaced
        added = {i: p for i, p in self.find_trainable().items() if i not in self.parameters}
        for index, parameter in added.items():
            self.parameters[index] = parameter
            min(self._fragments, key=_count_elements).add_parameter(index, parameter)
            self._votes.propose_added(index, parameter)
        if added or load is not None:
            self.watch.mark()

    def adopt_weights(self, indices: list[int]) -> None:
        unsent = {index for fragment in self._fragments for index in fragment.find_unsent()}
        differs = bool(self._step or unsent.intersection(indices))
        seen = self.group.gather("broadcast", (self._step, self._total, differs))
        if any(report[:2] != seen[0][:2] for report in seen):  # only some have loaded a checkpoint
            self.group.broadcast([(str(i), p) for i, p in enumerate(parameters_of(self.optimizer))])
            self._restart()
        elif any(report[2] for report in seen):
            self.inspect_parameters()
            self._vote([])
            self._set_common({index: self.parameters[index] for index in indices})
            for fragment in self._fragments:
                fragment.trained.difference_update(indices)
        self._forget_load()

    def _forget_load(self) -> None:
        self._loaded, self._load_was_announced = set(), False

    def get_staleness(self) -> int:
        return self._step - min(f.schedule.covered(self._count_applied(f)) for f in self._fragments)

    def _count_applied(self, fragment: Fragment) -> int:
        return fragment.schedule.sent(self._step) - len(fragment.rounds)

    def end_step(self, step: Step) -> None:
        super().end_step(step)
        if self._is_exact and self._fragments[0].schedule.sends_at(self._step):
            self.drift.compare_now(self._votes.count, self.windows)

    def advance(self) -> None:
        step, trainable = self._step + 1, self.find_trainable()
        self._forget_load()
        if not self._compressor.keeps_zeros and not self.group.session.alone:
            self._require_known_tables(trainable)
        if self._outer is not None:
            self._outer.restored = {}
        for fragment in self._fragments:
            fragment.trained |= fragment.parameters.keys() & trainable.keys()
        sending = [f for f in self._fragments if f.schedule.sends_at(step)]
        due = [f for f in self._fragments if self._count_applied(f) < f.schedule.due(step)]
        delay = self._fragments[0].schedule.delay
        self._step, self._total = step, self._total + 1
        if sending or any(f.schedule.sends_at(step - delay) for f in self._fragments):
            self._vote(sending)
        if not delay:
            self._sync_now(sending)
            return
        for fragment in due:  # first, to free their buffers
            self._votes.verify(step - delay)
            fragment.perform_sync()
        for fragment in self._fragments if self._eager and not self._votes.proposals else ():
            while fragment.is_ready():
                fragment.perform_sync()
        for fragment in sending:
            fragment.prepare_sync(blocking=False)

    def _require_known_tables(self, parameters: dict[int, torch.Tensor]) -> None:
        sparse = {p: i for i, p in parameters.items() if p.grad is not None and p.grad.is_sparse}
        if sparse and (unknown := sparse.keys() - self._find_tables()):
            index = min(sparse[parameter] for parameter in unknown)
            refuse_unknown_table(f"parameter {index} of the optimizer", self._compressor)

    def _sync_now(self, fragments: Sequence[Fragment], *, plain: bool = False) -> None:
        for fragment in fragments:
            fragment.prepare_sync(blocking=True, compress=not plain)
            self._votes.verify()
            fragment.perform_sync(plain=plain)

    def _vote(self, sending: Sequence[Fragment]) -> dict[int, torch.Tensor]:
        """Vote on loaded weights, and return those that have become the global ones."""
        sent = [sorted(fragment.trained) for fragment in sending]
        checksum = digest(repr((self._step, self._total, list(self.parameters), sent)).encode())
        size = len(list(parameters_of(self.optimizer)))
        accepted = self._votes.cast(self._step, checksum, size)
        self._set_common(accepted)
        return accepted

    def _set_common(self, values: dict[int, torch.Tensor]) -> None:
        for fragment in self._fragments:
            for index in values.keys() & fragment.parameters.keys():
                fragment.set_common(index, values[index])
                if self._outer is not None:
                    self._outer.drop_nonfinite_state(fragment.parameters[index])

    def _catch_up_and_vote(self) -> None:
        """Skip to the step of the furthest rank, and keep weights that all have just loaded."""
        mine = self._step, sorted(self._loaded), self._load_was_announced
        steps, loads, announced = zip(*self.group.gather("last step", mine), strict=True)
        loaded = self._loaded.intersection(*loads)
        if any(announced) and not loaded:
            raise UsageError(
                "only some ranks have loaded weights since the last local step, so these would be "
                "averaged with the others' and not stay",
                hint="load them on all ranks, or after the block",
            )
        proposals = self._votes.state_dict()
        if loaded:  # ranks that are further ahead have voted on the skipped steps without them
            self._votes.clear()
        for _ in range(max(steps) - self._step):
            self.advance()
        if loaded:
            self._votes.load_state_dict(proposals)
        kept = loaded.intersection(self._vote(self._fragments))
        for index in kept:
            to_local(self.parameters[index]).copy_(proposals["proposals"][index][-1])
        for fragment in self._fragments:  # without a delta, momentum alone would move them
            fragment.trained -= kept
        self._forget_load()

    def _drain(self) -> None:
        self._votes.verify()
        for fragment in self._fragments:
            while fragment.rounds:
                fragment.perform_sync()

    def flush(self) -> None:
        self._catch_up_and_vote()
        self._drain()
        self._sync_now([fragment for fragment in self._fragments if fragment.trained])
        # What is left are residuals, and edits since the last round.
        own = [index for fragment in self._fragments for index in fragment.find_unsent()]
        values = [("", value) for _, value in self.shared()]
        common = digest_checksums(compute_checksums(self.group.client, values, own=True))
        seen = self.group.gather("unsent parameters", (own, self.group.shard, common))
        unsent = {index for indices, *_ in seen for index in indices}
        for fragment in self._fragments:
            fragment.trained = unsent.intersection(fragment.parameters)
        self._sync_now([fragment for fragment in self._fragments if fragment.trained], plain=True)
        if any(shard == self.group.shard and other != common for _, shard, other in seen):
            self._average_common()
        self._step = 0

    def _average_common(self) -> None:
        """Make the global values equal, which the ranks' outer optimizers have left different."""
        for fragment in self._fragments:
            for index, parameter in fragment.parameters.items():
                if (common := to_local(fragment.common[index])).numel():
                    common.copy_(self._votes.average(index, copy_to_host(common)))
                    to_local(parameter).copy_(common)

    def compare_replicas(self) -> None:
        self.drift.compare_now(self._votes.count, self.windows, always=True)

    # -- ranks that join and leave -----------------------------------------------------------------

    def apply_pending(self) -> None:
        self.inspect_parameters()
        self._drain()
        self.watch.mark()

    def leave(self) -> None:
        if self.group.shard:
            raise UsageError(
                "join() with a sharded model is not supported: every step needs all shards",
                hint="call skip_step() for each batch that a site is missing",
            )
        self.inspect_parameters()
        if self._load_was_announced:
            raise UsageError(
                "weights were loaded directly before join(), whose last round may change them",
                hint="load them after join()",
            )
        waiting = [fragment for fragment in self._fragments if fragment.trained]
        while waiting:
            self.advance()
            waiting = [fragment for fragment in waiting if fragment.trained]
        self._drain()
        self.left = True

    def shared(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for fragment in () if self.left else self._fragments:
            for index, parameter in fragment.parameters.items():
                yield parameter, fragment.common[index]

    def state(self) -> dict[str, Any] | None:
        if self.group.shard and self.group.node is None:  # ``start`` has synchronized its ranks
            return None
        self.inspect_parameters()
        options = self._outer.get_options() if self._outer else []
        common = self._save_rounds(to_local)[0]
        return {"common": common, "votes": self._votes.count, "options": options}

    def restore(self, state: dict[str, Any] | None) -> None:
        if state is None:
            return
        if (layout := state["common"]["layout"]) != self._layout:
            raise MismatchError(
                f"the schedule and sharding of local steps are {self._layout} on rank "
                f"{self.group.session.rank}, but {layout} in the job",
                hint="pass the same arguments to LocalSGD or DiLoCo on every rank",
            )
        self._load_rounds(state["common"], {})
        self._votes.count = state["votes"]
        if self._outer is not None:
            self._outer.set_options(state["options"])
        self._write_weights({i: values[-1] for i, values in self._votes.proposals.items()})
        self.watch.mark()

    # -- checkpoints -------------------------------------------------------------------------------

    def _save_rounds(
        self, read: Callable[[torch.Tensor], torch.Tensor] = copy_to_host
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        fragments = [fragment.save_state(read) for fragment in self._fragments]
        both = {
            "position": [self._step, self._total],
            "windows": self.windows,
            "watch": self.watch.state_dict(),
            "votes": self._votes.state_dict(),
        }
        common = {
            "layout": self._layout,
            "indices": list(self.parameters),
            "fragments": [part for part, _ in fragments],
        }
        return both | common, both | {"rounds": [part for _, part in fragments]}

    def _load_rounds(self, common: dict[str, Any], own: dict[str, Any]) -> None:
        self._votes.verify()
        self._forget_load()
        held = list(parameters_of(self.optimizer))
        self.parameters.clear()
        self.parameters.update({index: held[index] for index in common["indices"]})
        for number, fragment in enumerate(self._fragments):
            rounds = own["rounds"][number] if own else None
            fragment.load_state(held, common["fragments"][number], rounds)
        self._step, self._total = common["position"]
        self.windows = (own or common)["windows"]
        self.watch.load_state_dict((own or common)["watch"])
        self._votes.load_state_dict((own or common)["votes"])

    def save_state(self, optimizer: torch.optim.Optimizer) -> SavedState | None:
        """Return the local SGD state to store in a checkpoint, or None if this rank is inactive.

        It includes references to this rank's weights, buffers and optimizer state. These differ
        between ranks, but torch.distributed.checkpoint assumes that all ranks have the same ones
        and saves a single copy. Listing them as per-rank state makes it save every rank's.
        """
        if self.left or self.is_omitted or self.group.session.outside:
            return None
        common, own = self._save_rounds()
        unsent = [index for fragment in self._fragments for index in fragment.find_unsent()]
        own["weights"] = {index: to_local(self.parameters[index]) for index in unsent}
        own["buffers"] = self._find_buffers()
        own["inner"] = {
            index: {k: to_local(v) if isinstance(v, torch.Tensor) else v for k, v in state.items()}
            for index, parameter in enumerate(parameters_of(optimizer))
            if (state := optimizer.state.get(parameter))
        }
        if self._eager or self.group.shard:  # other ranks have other rounds, or other shards
            own["common"] = common
        return SavedState({"position": common["position"]} if self.group.shard else common, own)

    def load_state(self, optimizer: torch.optim.Optimizer, state: SavedState | None) -> None:
        if self._outer is not None:
            self._outer.restored = {}
        if state is None or self.group.session.outside:
            return
        own = state.local if state.local.get("position") == state.shared["position"] else {}
        common = own.get("common", state.shared)
        if common.get("layout") != self._layout:
            _LOG.warning(
                "the checkpoint was saved with another schedule or sharding of local steps: "
                "training continues from the loaded weights, without the rounds in flight"
            )
            return
        # Both parts refer to the same list unless they were stored apart, as DCP stores them.
        deduplicated = bool(own) and own["position"] is not state.shared["position"]
        if self._started:
            deduplicated &= id(optimizer) in in_transit or self.watch.was_written()
            self._load_rounds(common, own)
            if deduplicated:
                self._restore_model(own)
        else:
            self._preloaded = SavedState(common, own)
        if deduplicated:
            self._restore_inner(own["inner"])

    def _resume(self, state: SavedState) -> None:
        """Restore a checkpoint that was loaded before ``start`` broadcast the weights."""
        common, own = state
        self._load_rounds(common, own)
        if self._outer is not None:
            self._outer.set_options(self.group.broadcast_value(self._outer.get_options()))
        saved = self.group.gather("saved weights", _hash_rows((own or common)["watch"]["current"]))
        columns = zip(_hash_rows(self.watch.sample()), *saved, strict=True)
        if own and all(current in others for current, *others in columns):
            self._restore_model(own)  # else other weights were loaded, which the watch detects

    def _find_buffers(self) -> dict[int, torch.Tensor]:
        buffers = [
            to_local(buffer)
            for module in (() if self.model is None else self.model.modules())
            for name, buffer in module.named_buffers(recurse=False)
            if name not in get_unsaved_buffers(module)
        ]
        return dict(enumerate(buffers))

    def _write_weights(self, values: dict[int, torch.Tensor]) -> None:
        """Overwrite parameters with ``values``, and undo unsent local updates of all others."""
        for fragment in self._fragments:
            for index, parameter in fragment.parameters.items():
                value = values[index] if index in values else fragment.compute_baseline(index)
                to_local(parameter).copy_(value)

    def _restore_model(self, own: dict[str, Any]) -> None:
        self._write_weights(own["weights"])
        for index, buffer in self._find_buffers().items():
            buffer.copy_(own["buffers"].get(index, buffer))

    def _restore_inner(self, saved: dict[int, dict[str, Any]]) -> None:
        states = self.optimizer.state
        groups = map_groups(self.optimizer)
        for index, parameter in enumerate(parameters_of(self.optimizer)):
            loaded = states.pop(parameter, {})
            for name, value in saved.get(index, {}).items():
                if isinstance(loaded.get(name), torch.Tensor) and isinstance(value, torch.Tensor):
                    to_local(loaded[name]).copy_(value)
                    states[parameter][name] = loaded[name]
                elif _is_empty_shard(value, parameter):  # save_checkpoint stores no state for it
                    states[parameter][name] = torch.zeros_like(parameter, requires_grad=False)
                elif isinstance(value, torch.Tensor) and value.ndim:  # only this rank has it
                    states[parameter][name] = value.to(to_local(parameter).device)
                else:
                    states[parameter][name] = value
            if parameter in states:
                states[parameter] = place_state(states[parameter], parameter, groups[parameter])


def _is_empty_shard(value: Any, parameter: torch.Tensor) -> bool:
    shape = to_local(parameter).shape
    return isinstance(value, torch.Tensor) and value.shape == shape and 0 in shape


def _count_elements(fragment: Fragment) -> int:
    return sum(parameter.numel() for parameter in fragment.parameters.values())


def _hash_rows(samples: torch.Tensor) -> list[int]:
    return [zlib.crc32(wire_bytes(row)) for row in host_copy(samples)]
