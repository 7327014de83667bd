"""Loads and saves a loop's State in the directory of ``State.autosave``; see autosave_files.py."""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from gradsum.errors import UsageError
from gradsum.system.buckets import require_deletion
from gradsum.system.durability import sync_directory
from gradsum.worker.calls.agreement import Ranks, describe_error, rebuild_error, run_on_all
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.elastic.checkpoint import autosave_files, resume_choice, storage
from gradsum.worker.elastic.checkpoint.directory import (
    find_saving_node,
    load_checkpoint,
    save_checkpoint,
    save_on_node,
)
from gradsum.worker.elastic.checkpoint.index_files import find_index
from gradsum.worker.elastic.checkpoint.resume_choice import Kind, Policy, Save
from gradsum.worker.elastic.lineage import Checkpoint, Position
from gradsum.worker.elastic.loop_boundary import LoopBoundary, Saved
from gradsum.worker.elastic.rescue import remove_claims
from gradsum.worker.elastic.run_tracker import (
    RunTracker,
    create_kept_folder,
    decode_checkpoint,
    encode_checkpoint,
)
from gradsum.worker.elastic.state import State

_LOG = logging.getLogger("gradsum.worker")

_MAX_OFFERS: Final = 12  # of one disk, so that their stamps fit in a gather


def find_latest(client: Client | None, directory: Path, parts: dict[str, Any]) -> Path:
    """Return the directory, or the survivor's save in it that ``load_checkpoint`` opens instead."""
    if not autosave_files.list_rescued(directory):
        return directory
    saves = autosave_files.list_saves(directory)
    saves = [each for each in saves if each.path.name != autosave_files.PREVIOUS_INDEX]
    if not find_index(directory).exists():
        saves = [each for each in saves if each.path != directory]
    policy = resume_choice.find_policy(client.session.settings if client else None)
    if policy == Policy.REGULAR:
        return next((each.path for each in saves if each.kind == Kind.REGULAR), directory)
    chosen = next(iter(saves), None)
    if client is not None and any(isinstance(part, State) for part in parts.values()):
        chosen = next(iter(resume_choice.select_saves(saves, policy)), None)
        if not client.session.local_rank:
            resume_choice.explain_choice(saves, chosen, policy)
    return directory if chosen is None else chosen.path


class AutosaveDirectory:
    """The ``Checkpoints`` and the ``Disk`` of a loop.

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
        self._last: tuple[Position, Kind] | None = None  # that the job has resumed or saved
        has_all = find_saving_node(client, get_trained()) is not None
        self.siblings = client.features.find(NodeStore) if has_all else None
        self.tracker = RunTracker(client, self)

    def name_parts(self, state: object = None) -> dict[str, Any]:
        """Return the parts of a checkpoint, with another object in place of the State if given."""
        trained = self._get_trained()
        return trained | {"_state" if "state" in trained else "state": state or self._state}

    def load(self) -> Path | None:
        """Load this disk's best checkpoint that the job may resume, and return it. Collective.

        Raises:
            UsageError: If a checkpoint is damaged, and no node has another.
        """
        session = self._client.session
        self.tracker.begin_stage(
            lambda path: [each.checkpoint for each in autosave_files.list_saves(path)]
        )
        viewers: Ranks = self.siblings or session
        lists = run_on_all(viewers, "autosave", self._list_offers)
        listed_in, offers = lists[min(lists)]  # machines may mount one disk at different paths
        is_speaker = session.rank == min(lists)
        own = [_decode_save(each) for each in offers]
        loaded: Save | None = None
        damaged: dict[Path, UsageError] = {}
        while True:  # each further round has one damaged checkpoint less to choose from
            saves, policy = self._gather_saves(own if is_speaker else [])
            selected = resume_choice.select_saves(saves, policy)
            best, damage = next((each for each in own if each in selected), None), None
            if best is not None and best != loaded:
                relative = os.path.relpath(best.path, os.fsdecode(listed_in))
                damage = self._try_loading(self.directory / relative)
                loaded = None if damage else best
                if damage:
                    damaged[best.path] = damage
                    own.remove(best)
            if not any(session.gather("autosave: damaged", damage is not None).values()):
                break
        self._require_any(loaded, list(damaged.values()))
        for path, damage in damaged.items() if is_speaker else ():
            text = "skipping the checkpoint in %s for %s: %s"
            _LOG.warning(
                text, path, loaded.path if loaded else "that of another node", damage.message
            )
        winners, _ = self._gather_saves([loaded] if loaded and is_speaker else [])
        self._note_choice(saves, selected, resume_choice.find_newest(winners), policy)
        if loaded is None:
            return None
        self.tracker.loaded, self._is_whole = loaded.checkpoint, loaded.path == self.directory
        return loaded.path

    def _list_offers(self) -> tuple[bytes, list[Any]]:
        saves, host = autosave_files.list_saves(self.directory), socket.gethostname()
        admitted = [each for each in saves if self.tracker.may_resume(each.checkpoint)]
        if any(s.path == self.directory and (s in admitted or not s.is_readable) for s in saves):
            for save in saves:
                is_backup = save.path.name == autosave_files.PREVIOUS_INDEX and save not in admitted
                if is_backup and self.tracker.precedes_origin(save.checkpoint):
                    admitted.append(save)
        offers = [_encode_save(each._replace(host=host)) for each in admitted[:_MAX_OFFERS]]
        return os.fsencode(self.directory), offers

    def _gather_saves(self, own: list[Save]) -> tuple[list[Save], Policy]:
        """Return the saves of all disks, and the most careful of the ranks' policies."""
        session = self._client.session
        offer = (
            [_encode_save(each) for each in own],
            int(resume_choice.find_policy(session.settings)),
        )
        seen = session.gather("autosave: saves", offer)
        saves = [_decode_save(each) for rank in sorted(seen) for each in seen[rank][0]]
        return saves, Policy(max(policy for _, policy in seen.values()))

    def _try_loading(self, path: Path) -> UsageError | None:
        """Load a checkpoint, or return its damage."""
        try:
            self._load_from(path)
        except FileNotFoundError:
            return UsageError(f"{path / storage.METADATA} is missing")
        except UsageError as error:
            if storage.DAMAGED not in error.message:
                raise
            return error
        return None

    def _load_from(self, path: Path) -> None:
        if path.name != autosave_files.PREVIOUS_INDEX:
            load_checkpoint(self._client, path, self.name_parts())
            return
        with tempfile.TemporaryDirectory(prefix="gradsum-previous-") as view:
            for file in storage.list_previous(self.directory):
                Path(view, file.name.removesuffix(storage.PREVIOUS)).symlink_to(file)
            load_checkpoint(self._client, Path(view), self.name_parts())

    def _require_any(self, loaded: Save | None, errors: list[UsageError]) -> None:
        own = loaded is not None, describe_error(errors[0]) if errors else None
        seen = self._client.session.gather("autosave: loaded", own)
        if any(has_loaded for has_loaded, _ in seen.values()):
            return
        if errors:
            raise errors[0]
        for rank, (_, failure) in sorted(seen.items()):
            if failure is not None:
                raise rebuild_error(failure, f"autosave failed on rank {rank}: ")

    def _note_choice(
        self, saves: list[Save], selected: list[Save], chosen: Save | None, policy: Policy
    ) -> None:
        """Have the saves kept that the job passes over, and tell the user what it resumes."""
        ahead = resume_choice.list_passed_over(saves, chosen)
        self.tracker.passed_over.update(s.checkpoint.key for s in ahead if s not in selected)
        if chosen is not None:
            self._last = chosen.position, chosen.kind
        if self._client.session.rank != min(self._client.session.ranks):
            return
        resume_choice.explain_choice(saves, chosen, policy)
        was_begun = self.tracker.is_restart or self.tracker.is_inherited
        if was_begun and not saves and self.tracker.elsewhere is None:
            _LOG.warning(
                "the job has restarted, but no machine has a whole checkpoint of its run in %s, so "
                "it begins at the first step again",
                self.directory,
            )

    def list_checkpoints(self) -> list[Checkpoint]:
        saves = autosave_files.list_saves(self.directory)
        if all(each.path != self.directory for each in saves):
            saves += autosave_files.list_previous(self.directory)
        return [each.checkpoint for each in saves]

    def move_checkpoints(self, checkpoints: Sequence[Checkpoint], folder: Path) -> str:
        self._is_whole = False
        require_deletion(self.directory)
        autosave_files.move_saves(self.directory, [Path(each.path) for each in checkpoints], folder)
        saves, setting = autosave_files.list_saves(folder), ""
        newest = resume_choice.find_newest(saves)
        if newest is not None and newest.kind == Kind.UNFINISHED and len(saves) > 1:
            folder = newest.path if newest.path.is_dir() else folder  # else another one would win
        if not self._client.session.settings.survivor_saves:
            setting = " and GRADSUM_SURVIVOR_SAVES=1"
        return f"run the script with state.autosave({str(folder)!r}){setting}"

    def save(self) -> None:
        position = int(self._state.step), int(self._state.epoch)
        self.tracker.note_position(position)
        if self._is_whole and not self._client.session.local_rank and self.tracker.may_delete():
            storage.remove_previous(self.directory)  # so that two need room
        if save_checkpoint(self._client, self.directory, self.name_parts(), True, self._may_commit):
            self._is_whole = True
            self._remove_rescued(position)
        self._last = position, Kind.REGULAR

    def _may_commit(self) -> bool:
        if not self.tracker.is_left_behind():
            return True
        _LOG.warning("the run has gone on without this node, which leaves %s alone", self.directory)
        return False

    def _remove_rescued(self, position: Position, kept: int = 0) -> None:
        """Delete the survivors' saves up to one that is durable, except for the last ``kept``."""
        saves = [s for s in autosave_files.list_rescued(self.directory) if s.position <= position]
        if not self.tracker.may_delete():
            return
        for path in autosave_files.list_arriving(self.directory, position):
            shutil.rmtree(path, ignore_errors=True)
        spared = saves[:kept]
        if kept:  # a restart may prefer these to the last
            spared += [s for s in saves if s.is_readable and s.kind != Kind.UNFINISHED][:1]
            spared += [s for s in saves if s.kind == Kind.REGULAR][:1]
        for save in saves:
            is_foreign = save.is_readable and self.tracker.must_keep(save.checkpoint)
            if save not in spared and not is_foreign:
                shutil.rmtree(save.path, ignore_errors=True)
        remove_claims(self.directory, position[0])

    def _is_of_job(self, save: Save) -> bool:
        tracker = self.tracker
        if save.checkpoint == tracker.loaded and not tracker.is_replaced:
            return True  # without a stamp, each disk's copy of a step has another key
        return save.is_readable and tracker.is_in_past(save.checkpoint)

    def find_newest(self) -> Position | None:
        saves = filter(self._is_of_job, autosave_files.list_saves(self.directory))
        last = (each for each in saves if each.path.name != autosave_files.PREVIOUS_INDEX)
        return max((each.position for each in last), default=None)

    def record_boundary(self) -> None:
        self._boundary.record()

    @contextlib.contextmanager
    def show_boundary(self) -> Iterator[Position]:
        with self._boundary.show() as (position, self._shown):
            yield position

    def _agree_on_kind(self, siblings: NodeStore, position: Position) -> Kind:
        """Return the kind of the save that this node is about to write."""
        own = self._boundary.has_stepped, self._boundary.is_ending_epoch()
        seen = siblings.gather("the kind of a save", own).values()
        if any(has_stepped for has_stepped, _ in seen):
            return Kind.UNFINISHED
        if self._last is not None and self._last[0] == position:  # it is a copy of that
            return self._last[1]
        return Kind.UNFINISHED if any(is_ending for _, is_ending in seen) else Kind.SURVIVOR

    def write_apart(self, siblings: NodeStore, scratch: Path, position: Position) -> None:
        kind, stamp = self._agree_on_kind(siblings, position), self.tracker.stamp
        labels = {"kind": kind.value, "stamp": stamp and stamp.encode()}
        save_on_node(self._client, siblings, scratch, self.name_parts(Saved(self._shown)), labels)
        if siblings.node.local_rank:
            return
        self._move_in(scratch, autosave_files.get_rescue_path(self.directory, position))
        sync_directory(self.directory)
        has_own = find_index(self.directory).exists()
        self._remove_rescued(position, kept=1 if has_own else 2)

    def _move_in(self, scratch: Path, target: Path) -> None:
        for save in autosave_files.list_rescued(self.directory):
            if save.path != target or not save.is_readable:
                continue
            if self._is_of_job(save) or not self.tracker.may_delete():  # another node was faster
                return
            remedy = self.move_checkpoints([save.checkpoint], create_kept_folder(self.directory))
            _LOG.warning("%s is of another run, and was moved. To resume it, %s", target, remedy)
        if not autosave_files.is_arriving(target):  # else another node may be filling it
            shutil.rmtree(target, ignore_errors=True)
        autosave_files.move_folder(scratch, target)


def _encode_save(save: Save) -> list[Any]:
    return [encode_checkpoint(save.checkpoint), save.kind.value, save.is_readable, save.host]


def _decode_save(fields: Sequence[Any]) -> Save:
    checkpoint, kind, is_readable, host = fields
    return Save(decode_checkpoint(checkpoint), Kind(kind), is_readable, host)
