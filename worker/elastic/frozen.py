"""Finds the frozen weights and buffers that all receivers of a State have already.

Equality is decided by a hash of the bytes, since a checksum ignores their order. Each rank hashes
before its first step, when no running job waits for it. At a join, the address, version and
checksum of a tensor tell whether its hash still holds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple

import torch
from torch.nn.parameter import is_lazy

from gradsum.proto.limits import MAX_CONTROL, MAX_GATHER
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import compute_checksums
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.local_sgd.synchronizer import reshard
from gradsum.worker.elastic.manifest import is_shard
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.checksums import can_checksum, count_sections, select_section
from gradsum.worker.tensors.wire_bytes import host_copy, wire_bytes

type Key = tuple[str, str]
"""The name of a module in the State, and a key of its state dict."""

MIN_BYTES: Final = 64 << 10
"""Frozen bytes of a module below which sending them is faster than comparing them."""

_DIGEST: Final = 8  # bytes


class _Record(NamedTuple):
    checksum: int
    stamp: tuple[Any, ...]
    digest: bytes  # empty for a tensor that keeps changing, such as a moving average


class FrozenTensors:
    """The hashes of the tensors of a State's modules that are not trained."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._records: dict[Key, _Record] = {}

    def update_hashes(self, parts: Parts) -> dict[Key, torch.Tensor]:
        """Bring the hashes up to date, and return the tensors that have one, largest first."""
        tensors, before = _find_frozen(parts), self._records
        words = [("", _view_words(to_local(tensor))) for tensor in tensors.values()]
        checksums, self._records = compute_checksums(self._client, words, own=True), {}
        for (key, tensor), checksum in zip(tensors.items(), checksums, strict=True):
            old, stamp = before.get(key), _stamp(tensor)
            if old is not None and old.checksum != checksum:
                digest = b""
            elif old is not None and old.stamp == stamp and old.digest:
                digest = old.digest
            else:
                digest = _hash(key, to_local(tensor))
            self._records[key] = _Record(checksum, stamp, digest)
        ordered = sorted(tensors.items(), key=lambda pair: -pair[1].numel())
        return {key: tensor for key, tensor in ordered if self._records[key].digest}

    def find_common(
        self,
        parts: Parts,
        node: Node,
        root: int,
        receivers: Collection[int],
        gather: Callable[[Any], dict[int, Any]],
    ) -> set[Key]:
        """Return what this rank need not send to the nodes ``receivers``. Collective.

        Shards come from each rank of the node of ``root``, and all other tensors from ``root``.
        """
        sends, receives = node.number == root // node.size, node.number in receivers
        tensors = self.update_hashes(parts) if sends or receives else {}
        room = min(MAX_GATHER - 64, MAX_CONTROL // 2 // node.size) // _DIGEST
        room = min(room, 2 * MAX_CONTROL // self._client.session.size)  # for the answers' bits
        offered = [k for k, t in tensors.items() if sends and (node.rank == root or is_shard(t))]
        del offered[room:]
        offers = gather(b"".join(self._records[key].digest for key in offered))
        own, masks = {self._records[key].digest for key in tensors}, {}
        for source in {root, root - root % node.size + node.local_rank} if receives else ():
            offer = offers.get(source, b"")
            digests = [offer[i : i + _DIGEST] for i in range(0, len(offer), _DIGEST)]
            mask = sum(1 << index for index, digest in enumerate(digests) if digest not in own)
            masks[source] = mask.to_bytes(-(-mask.bit_length() // 8))
        lacking = {False: 0, True: 0}  # by whether the tensor is a shard
        for rank, answer in gather(masks).items():
            mask = int.from_bytes(answer.get(node.rank, b""))
            lacking[False] |= mask
            lacking[True] |= mask if rank % node.size == node.local_rank else 0
        return {k for i, k in enumerate(offered) if not lacking[is_shard(tensors[k])] >> i & 1}

    def keep_hashes(self, parts: Parts, unchanged: Collection[Key]) -> None:
        """Keep the hashes of tensors that loading a state dict has copied onto themselves."""
        for key, tensor in _find_frozen(parts).items() if unchanged else ():
            if key in unchanged and key in self._records:
                self._records[key] = self._records[key]._replace(stamp=_stamp(tensor))

    @property
    def is_empty(self) -> bool:
        """Whether the last ``update_hashes`` has found nothing to compare."""
        return not self._records


def _find_frozen(parts: Parts) -> dict[Key, torch.Tensor]:
    found: dict[Key, torch.Tensor] = {}
    held = {id(p) for name in parts.optimizers for p in parts.list_tensors(name)}
    for name, module in parts.modules.items():
        reshard(module)
        frozen = [
            tensor
            for tensor in parts.list_tensors(name)
            if not is_lazy(tensor)
            and (not tensor.requires_grad or (held and id(tensor) not in held))
        ]
        if sum(tensor.numel() * tensor.element_size() for tensor in frozen) >= MIN_BYTES:
            addresses = set(map(_find_address, frozen)) - {0}
            entries = parts.save_part(name).items()
            found |= {(name, key): v for key, v in entries if _find_address(v) in addresses}
    return found


def _find_address(value: Any) -> int:
    if not isinstance(value, torch.Tensor) or is_lazy(value):
        return 0
    return local.data_ptr() if can_checksum(local := to_local(value)) else 0


def _stamp(tensor: torch.Tensor) -> tuple[Any, ...]:
    version = 0 if tensor.is_inference() else get_version(tensor)
    return version, to_local(tensor).data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _view_words(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor as int64 if possible, since a checksum is only as wide as its elements."""
    offset = int(tensor.storage_offset()) * tensor.element_size()
    fits = tensor.is_contiguous() and tensor.nbytes % 8 == offset % 8 == tensor.data_ptr() % 8 == 0
    return tensor.view(-1).view(torch.int64) if fits and tensor.element_size() < 8 else tensor


def _hash(key: Key, tensor: torch.Tensor) -> bytes:
    state = hashlib.sha256(repr((key, tensor.dtype, tuple(tensor.shape))).encode())
    count = count_sections(tensor)
    for index in range(count):
        section = select_section(tensor, index, count) if count > 1 else tensor
        state.update(wire_bytes(host_copy(section)))
    return state.digest()[:_DIGEST]
