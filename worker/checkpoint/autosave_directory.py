"""The directory of ``State.autosave``: the last save, the one before, and those of survivors.

The last save is the directory's own checkpoint, and the files of the one before have a suffix. A
survivor's is a subdirectory ``gradsum-step-N-epoch-E``, which ``load_checkpoint`` opens too.
"""

from __future__ import annotations

import contextlib
import logging
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from gradsum.errors import GradsumError, UsageError
from gradsum.system.durability import sync_directory
from gradsum.worker.calls.agreement import Ranks, describe_error, rebuild_error, run_on_all
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.checkpoint import storage
from gradsum.worker.checkpoint.directory import (
    find_saving_node,
    load_checkpoint,
    save_checkpoint,
    save_on_node,
)
from gradsum.worker.data_parallel.elastic.loop_boundary import LoopBoundary, Saved
from gradsum.worker.data_parallel.elastic.rescue import Position, remove_claims
from gradsum.worker.data_parallel.elastic.state import State
from gradsum.worker.tensors.saved_state import KEY, SHARED, rank_key, unpack_entry

_LOG = logging.getLogger("gradsum.worker")

_PREVIOUS: Final = storage.METADATA + storage.PREVIOUS
_RESCUED: Final = re.compile(r"gradsum-step-(\d+)-epoch-(\d+)")
_STATE_NAMES: Final = ("_state", "state")


def read_position(directory: Path) -> Position | None:
    """Return the position of the State in a checkpoint, or None if it has none or is damaged."""
    with contextlib.suppress(OSError, GradsumError, LookupError, TypeError, ValueError):
        reader = storage.Reader(directory)
        rank = reader.read((KEY, SHARED))["ranks"][0]
        for key in reader.keys & {(name, rank_key(rank)) for name in _STATE_NAMES}:
            values = unpack_entry(reader.read(key)[KEY], rank).shared["values"]
            return int(values["step"]), int(values["epoch"])
    return None


def _list_rescued(directory: Path) -> dict[Path, Position]:
    matches = (
        (path, _RESCUED.fullmatch(path.name)) for path in directory.glob("gradsum-step-*-epoch-*")
    )
    return {path: (int(match[1]), int(match[2])) for path, match in matches if match}


def find_latest(directory: Path) -> Path:
    """Return the directory, or its subdirectory in which a survivor has saved a later step."""
    if not (rescued := _list_rescued(directory)):
        return directory
    latest, own = max(rescued, key=rescued.__getitem__), read_position(directory)
    if (directory / storage.METADATA).exists() and (own is None or own >= rescued[latest]):
        return directory
    return latest


def list_checkpoints(directory: Path) -> list[Path]:
    """Return the checkpoints in the order in which a job tries to resume from them."""
    positions, own = _list_rescued(directory), read_position(directory)
    has_previous = (directory / _PREVIOUS).exists()
    has_data = any(directory.glob(storage.get_data_path(directory, "*", "*").name))
    has_own = (directory / storage.METADATA).exists() or (has_previous and has_data)
    later = [path for path in positions if own is not None and positions[path] > own]
    earlier = [path for path in positions if path not in later]
    found = sorted(later, key=positions.__getitem__, reverse=True)
    if has_own:
        found.append(directory)
    found += sorted(earlier, key=positions.__getitem__, reverse=True)
    if has_own and has_previous:
        found.append(directory / _PREVIOUS)
    return found


class AutosaveDirectory:
    """The ``Checkpoints`` of a loop.

    Args:
        get_trained: Returns the State's modules and optimizers.
    """

    def __init__(
        self,
        client: Client,
        directory: Path,
        state: State,
        get_trained: Callable[[], dict[str, Any]],
        boundary: LoopBoundary,
    ) -> None:
        self.directory = directory
        self._client, self._state, self._get_trained = client, state, get_trained
        self._boundary = boundary
        self._is_whole = False  # this rank has loaded or committed the directory's own checkpoint
        self._shown: dict[str, Any] = {}
        has_all = find_saving_node(client, get_trained()) is not None
        self.siblings = client.features.find(NodeStore) if has_all else None

    def name_parts(self, state: object = None) -> dict[str, Any]:
        """Return the parts of a checkpoint, with another object in place of the State if given."""
        trained = self._get_trained()
        return trained | {"_state" if "state" in trained else "state": state or self._state}

    def load(self) -> Path | None:
        """Load the newest whole checkpoint of this disk, and return its directory. Collective.

        Raises:
            UsageError: If a checkpoint is damaged, and no node has another.
        """
        session = self._client.session
        viewers: Ranks = self.siblings or session
        lists = run_on_all(viewers, "autosave", self._list_names)
        loaded, damaged = None, {}
        for path in [self.directory / name for name in lists[min(lists)]] or [self.directory]:
            try:
                self._load_from(path)
            except FileNotFoundError:
                if lists[min(lists)]:
                    damaged[path] = UsageError(f"{path / storage.METADATA} is missing")
            except UsageError as error:
                if storage.DAMAGED not in error.message:
                    raise
                damaged[path] = error
            else:
                loaded = path
                break
        self._is_whole = loaded == self.directory
        self._require_any(loaded, list(damaged.values()))
        is_speaker = session.rank == min(lists)
        for path, damage in damaged.items() if is_speaker else ():
            text = "skipping the checkpoint in %s for %s: %s"
            _LOG.warning(text, path, loaded or "that of another node", damage.message)
        return loaded

    def _load_from(self, path: Path) -> None:
        if path.name != _PREVIOUS:
            load_checkpoint(self._client, path, self.name_parts())
            return
        with tempfile.TemporaryDirectory(prefix="gradsum-previous-") as view:
            for file in storage.list_previous(self.directory):
                Path(view, file.name.removesuffix(storage.PREVIOUS)).symlink_to(file)
            load_checkpoint(self._client, Path(view), self.name_parts())

    def _list_names(self) -> list[str]:
        return [str(path.relative_to(self.directory)) for path in list_checkpoints(self.directory)]

    def _require_any(self, loaded: Path | None, errors: list[UsageError]) -> None:
        own = loaded is not None, describe_error(errors[0]) if errors else None
        seen = self._client.session.gather("autosave: loaded", own)
        if any(has_loaded for has_loaded, _ in seen.values()):
            return
        if errors:
            raise errors[0]
        for rank, (_, failure) in sorted(seen.items()):
            if failure is not None:
                raise rebuild_error(failure, f"autosave failed on rank {rank}: ")

    def save(self) -> None:
        if self._is_whole and not self._client.session.local_rank:  # so that two need room
            storage.remove_previous(self.directory)
        if save_checkpoint(self._client, self.directory, self.name_parts(), is_autosave=True):
            self._is_whole = True
            self._remove_rescued((int(self._state.step), int(self._state.epoch)))

    def _remove_rescued(self, position: Position, kept: int = 0) -> None:
        positions = {p: at for p, at in _list_rescued(self.directory).items() if at <= position}
        for path in sorted(positions, key=positions.__getitem__, reverse=True)[kept:]:
            shutil.rmtree(path, ignore_errors=True)
        remove_claims(self.directory, position[0])

    def find_newest(self) -> Position | None:
        paths = (self.directory, *_list_rescued(self.directory))
        return max(filter(None, map(read_position, paths)), default=None)

    def record_boundary(self) -> None:
        self._boundary.record()

    @contextlib.contextmanager
    def show_boundary(self) -> Iterator[Position]:
        with self._boundary.show() as (position, self._shown):
            yield position

    def write_apart(self, siblings: NodeStore, scratch: Path, position: Position) -> None:
        save_on_node(self._client, siblings, scratch, self.name_parts(Saved(self._shown)))
        if siblings.node.local_rank:
            return
        target = self.directory / "gradsum-step-{}-epoch-{}".format(*position)
        if read_position(target) is None:  # else another node was faster
            shutil.rmtree(target, ignore_errors=True)
            scratch.rename(target)
            sync_directory(self.directory)
        has_own = (self.directory / storage.METADATA).exists()
        self._remove_rescued(position, kept=1 if has_own else 2)
