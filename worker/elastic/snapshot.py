"""What one node sends to another of a State, and how the receiver checks and loads it.

The *shared* half is equal on all ranks of a node. The *sharded* half is each rank's own: DTensors,
the state of their optimizers and of ZeRO, and the global parameters of sharded local steps.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final, NamedTuple

import torch
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.tensors import tree_leaves
from gradsum.worker.data_parallel.local_sgd.synchronizer import Synchronizer, reshard
from gradsum.worker.elastic.manifest import (
    UNCHANGED,
    Loading,
    Packer,
    Unpacker,
    is_dtensor,
    is_shard,
)
from gradsum.worker.elastic.stream import Cursor
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.parts import Parts, find_zero_shard
from gradsum.worker.tensors.layouts import match_state_dict
from gradsum.worker.tensors.saved_state import without_local
from gradsum.worker.tensors.serialization import decode, encode
from gradsum.worker.tensors.wire_bytes import dtype_name, wire_bytes

_LAZY: Final = "uninitialized"
_TURNS: Final = "_gradsum_turns"  # no part's name starts with an underscore


class Half(NamedTuple):
    """The shared or the sharded half of a snapshot: an encoded manifest, then the tensors."""

    tensors: list[torch.Tensor]

    @property
    def sizes(self) -> tuple[int, int]:
        """The bytes of the manifest, and of everything."""
        return self.tensors[0].nbytes, sum(tensor.nbytes for tensor in self.tensors)


class Snapshot:
    """Packs or loads the parts of a State, and the job's local steps, on one rank.

    Args:
        assign: Sets a plain value of the State.
    """

    def __init__(self, client: Client, parts: Parts, assign: Callable[[str, Any], None]) -> None:
        self._session, self._parts, self._assign = client.session, parts, assign
        self._steppers = {f"_{s.name}": s for s in client.features.select(Synchronizer)}
        for module in parts.modules.values():
            reshard(module)
        held = [tensor for name in parts.trained for tensor in parts.list_tensors(name)]
        self._templates = [p for p in held if is_dtensor(p) and isinstance(p, torch.nn.Parameter)]
        self.device = next((t.device for t in held if not t.is_cpu), torch.device("cpu"))
        self._received: dict[str, Any] = {}
        self._has_nodes = client.features.find(Node) is not None
        self.unchanged: set[tuple[str, str]] = set()
        """The modules' entries that the sender has left out, by name and key."""

    def pack_halves(self, common: Collection[tuple[str, str]] = ()) -> tuple[Half, Half | None]:
        """Return the shared and the sharded half, which refer to the tensors of the parts.

        Args:
            common: The modules' entries that the receivers have already, by name and key.
        """
        shared: dict[str, Any] = {_TURNS: dict(self._session.turns)}
        sharded: dict[str, Any] = {}
        whole = set(self._parts) - set(self._parts.list_sharded())
        for name in self._parts:
            state = self._save_part(name)
            if name in self._parts.modules:
                shared[name] = {key: value for key, value in state.items() if not is_shard(value)}
                if shards := {key: value for key, value in state.items() if is_shard(value)}:
                    sharded[name] = shards
            else:
                is_whole = name in whole and not any(map(is_shard, tree_leaves(state)))
                (shared if is_whole else sharded)[name] = state
        for name, key in common:
            (shared if key in shared[name] else sharded)[name][key] = UNCHANGED
        for name, stepper in self._steppers.items():
            (sharded if stepper.group.shard else shared)[name] = stepper.state()
        return self._pack(shared, self._describe()), self._pack(sharded, {}) if sharded else None

    def _pack(self, states: dict[str, Any], description: dict[str, str]) -> Half:
        packer = Packer(self._templates)
        manifests = {n: packer.pack(state, self._get_loading(n), n) for n, state in states.items()}
        data = bytearray(encode((description, manifests), sparse=True))
        return Half([torch.frombuffer(data, dtype=torch.uint8), *packer.tensors])

    def read_half(self, chunks: Iterator[torch.Tensor], manifest_bytes: int) -> None:
        """Receive one half. Weights and existing optimizer state are overwritten at once.

        Raises:
            MismatchError: If the sender's State differs. Nothing has been changed then.
        """
        cursor = Cursor(chunks, self.device)
        cursor.read_into(data := torch.empty(manifest_bytes, dtype=torch.uint8, device="cpu"))
        description, manifests = decode(wire_bytes(data))
        if description:
            self._require_same(description)
            self._received = {}
        unpacker = Unpacker(self._templates, self.device)
        for name, manifest in manifests.items():
            own = self._find_targets(name, manifest)
            state = unpacker.unpack(manifest, self._get_loading(name), own)
            if own is not None and name in self._parts.modules:  # whose shards arrive separately
                self.unchanged |= {(name, k) for k, v in manifest[1].items() if v[0] == "unchanged"}
                shards = {key: value for key, value in own.items() if is_shard(value)}
                state = self._received.get(name, shards) | state
            self._received[name] = state
        for tensor in unpacker.tensors:
            cursor.read_into(tensor)

    def load_received(self) -> None:
        """Load the halves that have arrived. The sender's own node gets only the shared one."""
        received, self._received = self._received, {}
        turns = self._session.turns
        turns.update({tag: max(n, turns.get(tag, 0)) for tag, n in received[_TURNS].items()})
        # Loading a module would look like new weights to local steps, which are not restored then.
        keeps_shards, sharded = self._steppers.keys() - received.keys(), self._parts.list_sharded()
        with self._hide_local_steps():
            for name in filter(received.__contains__, self._parts):
                if not (keeps_shards and name in sharded):
                    self._load_part(name, received[name])
        for name in filter(received.__contains__, self._steppers):
            self._steppers[name].restore(received[name])

    def _find_targets(self, name: str, manifest: Any) -> Any:
        """Return the state whose tensors receive those of a part in place, or stay as they are."""
        return self._save_part(name) if name in self._parts.trained else None

    def _get_loading(self, name: str) -> Loading:
        if name in self._parts.trained:
            return Loading.WEIGHTS if name in self._parts.modules else Loading.KEPT
        return Loading.COPIED if name in self._steppers else Loading.OTHER

    @contextlib.contextmanager
    def _hide_local_steps(self) -> Iterator[None]:
        """Keep optimizers' state dicts from copying what the steppers send themselves."""
        with contextlib.ExitStack() as stack:
            for stepper in self._steppers.values():
                stack.enter_context(stepper.omit_from_checkpoints())
            yield

    def _find_zero_shard(self, name: str) -> Optimizer | None:
        return find_zero_shard(self._parts[name]) if name in self._parts.optimizers else None

    def _save_part(self, name: str) -> Any:
        with self._hide_local_steps():
            if (shard := self._find_zero_shard(name)) is None:
                return self._parts.save_shared(name)
            outer = {**Optimizer.state_dict(unwrap_optimizer(self._parts[name])), "state": {}}
            return without_local(outer), without_local(shard.state_dict())

    def _load_part(self, name: str, state: Any) -> None:
        if name in self._parts.plain:
            self._assign(name, state)
        elif (shard := self._find_zero_shard(name)) is not None:
            self._parts[name].load_state_dict(state[0])
            shard.load_state_dict(match_state_dict(shard, state[1]))
        else:
            self._parts.load_shared(name, state, self._session.rank)

    def _describe(self) -> dict[str, str]:
        """Return what must be equal on all nodes, by its name in errors."""
        parts, names = self._parts, {}
        description = {"the list of parts": ", ".join(n for n in parts if n[0] != "_")}
        description["the number of LocalSGD or DiLoCo blocks"] = str(len(self._steppers))
        if not self._has_nodes:  # a single worker's load_state_dict may convert or resize
            return description
        for name, module in parts.modules.items():
            for key, parameter in module.named_parameters():
                names[id(parameter)] = label = repr(f"{name}.{key}")
                description[label] = _describe_parameter(parameter)
        for name, optimizer in parts.optimizers.items():
            description[repr(name)] = type(unwrap_optimizer(optimizer)).__name__
            for index, p in enumerate(parts.list_tensors(name)):
                label = names.get(id(p)) or _describe_parameter(p)
                description[f"parameter {index} of {name!r}"] = label
        return description

    def _require_same(self, theirs: dict[str, str]) -> None:
        own = self._describe()
        for key in theirs | own:
            here, there = own.get(key, "missing"), theirs.get(key, "missing")
            if here not in (there, _LAZY):
                raise (MismatchError if self._has_nodes else UsageError)(
                    f"{key} is {here} here, but {there} there",
                    hint="build the same model, mesh, optimizer and State on every node",
                )


class StartSnapshot(Snapshot):
    """The snapshot at the start of a job without nodes, whose ranks have no counterparts.

    It has no sharded half. Nothing arrives in place, so a rank can still send its own state if the
    sender is lost.

    Args:
        kept: The names of the parts of which each rank keeps its own shard.
    """

    def __init__(
        self, client: Client, parts: Parts, assign: Callable[[str, Any], None], kept: list[str]
    ) -> None:
        super().__init__(client, Parts({n: p for n, p in parts.items() if n not in kept}), assign)
        self._names = ", ".join(name for name in parts if name[0] != "_")
        self.device = torch.device("cpu")

    def pack_halves(self, common: Collection[tuple[str, str]] = ()) -> tuple[Half, Half | None]:
        states: dict[str, Any] = {_TURNS: dict(self._session.turns)}
        states |= {name: self._save_part(name) for name in self._parts}
        shared = {n: s for n, s in states.items() if not any(map(is_shard, tree_leaves(s)))}
        for name, key in common:
            if name in shared:
                shared[name][key] = UNCHANGED
        steps = {name: stepper.state() for name, stepper in self._steppers.items()}
        return self._pack(shared | steps, self._describe()), None

    def _find_targets(self, name: str, manifest: Any) -> Any:
        if name not in self._parts.modules or manifest[0] != "dict":
            return None
        unchanged = [key for key, entry in manifest[1].items() if entry[0] == "unchanged"]
        own = self._save_part(name) if unchanged else {}
        return {key: own[key] for key in unchanged}

    def _get_loading(self, name: str) -> Loading:
        return Loading.WEIGHTS if name in self._parts.modules else Loading.OTHER

    @contextlib.contextmanager
    def _hide_local_steps(self) -> Iterator[None]:
        yield  # an optimizer's state dict has the step counts of the sender's checkpoint

    def _describe(self) -> dict[str, str]:
        return {"parts": self._names}

    def _require_same(self, theirs: dict[str, str]) -> None:
        if theirs["parts"] != self._names:
            raise UsageError(
                f"State has {self._names} here, but the state being restored has {theirs['parts']}",
                hint="build the same State on every rank",
            )


def _describe_parameter(parameter: Any) -> str:
    if is_lazy(parameter):
        return _LAZY
    text = f"{dtype_name(parameter.dtype)}{list(parameter.shape)}"
    if is_dtensor(parameter):
        text += f" as {list(parameter.placements)} on a mesh of {list(parameter.device_mesh.shape)}"
    return text
