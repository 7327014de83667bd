"""Finds and loads the Trainer's own checkpoints, whichever nodes are lost meanwhile.

gradsum's entry stands in trainer_state.json among the states of the callbacks, where a stock
Trainer ignores it. ``best_model_checkpoint`` is the same on all nodes, also where no disk has it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.counterparts import compute_checksums, digest_checksums, gather_nodes
from gradsum.worker.compat.fsdp import get_local_shard
from gradsum.worker.data_parallel.ddp.node_models import align_weights
from gradsum.worker.data_parallel.local_sgd.synchronizer import reshard
from gradsum.worker.elastic.run_tracker import KEPT
from gradsum.worker.features.nodes import Node
from gradsum.worker.huggingface.integrity import ENTRY as ENTRY
from gradsum.worker.huggingface.integrity import STATE_FILE as STATE_FILE
from gradsum.worker.huggingface.integrity import (
    check_weights,
    get_entry,
    is_pruned,
    is_whole,
    read_state,
)
from gradsum.worker.steps.parts import Resumed

SPARE: Final = "_replaced-"  # before the name of a copy that is kept while a step is saved again
# Before the number of the last step, while the script's ending may be repeated. The Trainer uploads
# no name that begins with an underscore.
HIDDEN: Final = "_ending-"
_NAME: Final = re.compile(rf"(?:checkpoint-|{SPARE}checkpoint-|{HIDDEN})(\d+)")


def list_copies(directory: Path) -> list[Path]:
    """Return the copies of checkpoints that the Trainer does not see."""
    hidden = [path for path in directory.glob(f"{HIDDEN}*") if _NAME.fullmatch(path.name)]
    return [*directory.glob(f"{SPARE}checkpoint-*"), *hidden]


def read_entry(directory: str | Path) -> dict[str, Any] | None:
    """Return gradsum's entry of a checkpoint: empty for a stock one, None if it has no state."""
    state = read_state(directory)
    return None if state is None else get_entry(state)


def parse_step(path: Path) -> int | None:
    """Return the step in the name of a checkpoint."""
    match = _NAME.fullmatch(path.name)
    return int(match[1]) if match else None


def _list_newest_first(directory: str | Path) -> list[Path]:
    found = [each for each in Path(directory).glob("*-*") if _NAME.fullmatch(each.name)]
    return sorted(found, key=lambda each: (parse_step(each), each.name), reverse=True)


def list_candidates(output_dir: str, wanted: Any, *, joins: bool) -> list[Path]:
    """Return the directories that a value of ``resume_from_checkpoint`` stands for, best first."""
    if not wanted or wanted is True:
        return _list_newest_first(output_dir)
    path = Path(wanted)
    if joins:
        return [*_list_newest_first(output_dir), path]
    siblings = _list_newest_first(path.parent)
    return siblings[siblings.index(path) :] if path in siblings else [path]


def find_checkpoint(candidates: list[Path], wanted: Any) -> str | None:
    """Return the first whole candidate for ``resume_from_checkpoint``, or else a damaged one."""
    for path in candidates:
        if is_whole(path) or is_pruned(path, is_named=path == Path(str(wanted))):
            return str(path)
    for path in candidates:
        if read_state(path) is not None:  # which the Trainer writes last
            return str(path)
    if not wanted or wanted is True or _was_begun(Path(wanted)):
        return None
    return str(Path(wanted))  # for the Trainer to refuse


def _was_begun(path: Path) -> bool:
    return path.is_dir() and _NAME.fullmatch(path.name) is not None


def locate_best(trainer: Any) -> str | None:
    """Return ``best_model_checkpoint``, with this node's ``output_dir`` if that has it."""
    path: str | None = trainer.state.best_model_checkpoint
    if path is None:
        return None
    own = Path(trainer.args.output_dir, Path(path).name)
    if Path(path).is_dir() and (_has_best(trainer, path) or not _has_best(trainer, str(own))):
        return path
    return str(own) if own.is_dir() else path


def _has_best(trainer: Any, path: str) -> bool:
    """Return whether a directory has the weights that this run has found to be the best."""
    state, name, saved = trainer.state, trainer.elastic_run.progress.name, read_state(path)
    if saved is None or get_entry(saved).get("run", name) != name:
        return False
    is_evaluated = saved.get("best_global_step") == state.best_global_step
    if is_evaluated and saved.get("best_metric") != state.best_metric:
        return False  # the job has gone back before that step, without this disk
    return check_weights(path) is None


def _find_kept_best(trainer: Any, name: str) -> str | None:
    """Return the best checkpoint if it was set aside, since no stamp ties it to this run."""
    best = trainer.state.best_global_step, trainer.state.best_metric
    for path in sorted(Path(trainer.args.output_dir).glob(f"{KEPT}*")):
        saved = read_state(path / name) or {}
        is_same_result = (saved.get("best_global_step"), saved.get("best_metric")) == best
        if is_same_result and _has_best(trainer, str(path / name)):
            return str(path / name)
    return None


def load_best_model(client: Client, node: Node, trainer: Any, load: Callable[[], None]) -> None:
    """Load the best checkpoint, and send its weights to nodes that cannot see it. Collective.

    Raises:
        UsageError: If no node has it. The last step is saved first.
        MismatchError: If its nodes are lost before they have sent it.
    """
    path = trainer.state.best_model_checkpoint = locate_best(trainer)
    model = trainer.model
    reshard(model)
    found = client.session.gather("Trainer's best checkpoint", _has_best(trainer, str(path)))
    if not any(found.values()):
        kept = _find_kept_best(trainer, Path(str(path)).name)
        trainer.state.best_model_checkpoint = kept or path
        found = client.session.gather("Trainer's kept checkpoint", kept is not None)
    has_loaded = all(found.get(rank) for rank in node.ranks)
    if has_loaded:
        load()
    digest = _digest_weights(client, model) if has_loaded else None
    digests = gather_nodes(client, node, "Trainer's best model", digest)
    best = {each for each in digests.values() if each is not None}
    if not best:
        trainer.elastic_run.saver.save_step()
        raise UsageError(
            f"no remaining node has the best checkpoint, {path}. The last step is saved",
            hint="restore that directory and resume, or resume with load_best_model_at_end=False "
            "to keep the last weights",
        )
    if None in digests.values():
        client.features.get(Resumed).position = int(has_loaded), 0
        named = (*model.named_parameters(), *model.named_buffers())
        local = [(name, get_local_shard(tensor).detach()) for name, tensor in named]
        align_weights(client, node, "best model", [local], sharded=trainer.is_fsdp_enabled)
        if _digest_weights(client, model) not in best:
            raise MismatchError(
                f"the nodes with {path} were lost while they sent it, so the model is not the "
                "best one",
                hint="resume the job on a machine that has that checkpoint",
            )


def _digest_weights(client: Client, model: Any) -> bytes:
    return digest_checksums(compute_checksums(client, list(model.named_parameters())))
