"""Checks that a checkpoint of the Trainer has all of its files, each to its end.

Only headers and indexes are read, and no code that a pickle names is run.
"""

from __future__ import annotations

import hashlib
import json
import pickle  # noqa: TID251  (no class is loaded, see _Placeholder)
import pickletools
import re
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import torch.distributed as dist

ENTRY: Final = "gradsum"
STATE_FILE: Final = "trainer_state.json"
_SCHEDULER: Final = "scheduler.pt"
_MAX_HEADER: Final = 100_000_000  # bytes, as in safetensors
_WEIGHTS: Final = (
    "model.safetensors",
    "pytorch_model.bin",
    "model.safetensors.index.json",
    "pytorch_model.bin.index.json",
)
_ADAPTERS: Final = ("adapter_model.safetensors", "adapter_model.bin")
_ADAPTER_CONFIG: Final = "adapter_config.json"
_FSDP_WEIGHTS: Final = "pytorch_model_fsdp"
_TEXT_SUFFIXES: Final = ".json .txt .md .py .yaml .jinja .model .spm .bpe .codes .tiktoken".split()
_EXPORTED: Final = re.compile(r"(pytorch_|adapter_)?model(-\d+-of-\d+)?\.(safetensors|bin)(\..+)?")
_SAMPLES: Final = 16  # of a file, for a fingerprint
_SAMPLE_SIZE: Final = 4096
_MAX_COMPANION: Final = 64 << 20  # bytes; a larger text file is data, not a tokenizer
_STOCK: Final = re.compile(r"^(training_args|optimizer|sc\w+ler|rng_state|\.)|_fsdp|\d-of-\d")


def read_state(directory: str | Path) -> dict[str, Any] | None:
    """Return the ``TrainerState`` of a checkpoint, or None if it has no complete one."""
    try:
        state = json.loads(Path(directory, STATE_FILE).read_bytes())
    except FileNotFoundError, NotADirectoryError, ValueError:
        return None
    return state if isinstance(state, dict) else None


def get_entry(state: dict[str, Any]) -> dict[str, Any]:
    """Return gradsum's entry of a saved state, which is empty if a stock Trainer has saved it."""
    entry = get_last_entry(state)
    return entry if entry.get("step") == state.get("global_step") else {}  # or it was passed on


def get_last_entry(state: dict[str, Any]) -> dict[str, Any]:
    """Return gradsum's entry of a saved state, even if it describes an earlier step."""
    callbacks = state.get("stateful_callbacks")
    entry = callbacks.get(ENTRY) if isinstance(callbacks, dict) else None
    return entry if isinstance(entry, dict) else {}


def is_whole(directory: str | Path) -> bool:
    """Return whether a directory holds a whole checkpoint, which may be of the model only."""
    return find_damage(directory) is None


def has_optimizer(directory: str | Path) -> bool:
    """Return whether a whole checkpoint has more than the model."""
    return Path(directory, _SCHEDULER).exists()


def find_damage(directory: str | Path) -> str | None:
    """Return what is wrong with a checkpoint, or None if it is whole."""
    directory, state = Path(directory), read_state(directory)
    if state is None:
        return f"{STATE_FILE} is missing or truncated"
    files = _list_training_files(directory, get_entry(state))
    return check_weights(directory) or _check_files(directory, files)


def is_pruned(directory: str | Path, *, is_named: bool) -> bool:
    """Return whether a checkpoint is whole but for files that someone has deleted on purpose.

    Those are all files of the generators or, if the script has named it, any besides the model's.
    """
    directory, state = Path(directory), read_state(directory)
    if state is None or (not is_named and any(directory.glob("rng_state*"))):
        return False
    files = _list_training_files(directory, get_entry(state))
    kept = (p for p in files if p.exists() or not (is_named or p.name.startswith("rng_state")))
    return (check_weights(directory) or _check_files(directory, kept)) is None


def check_weights(directory: str | Path) -> str | None:
    """Return what is wrong with the model's files of a checkpoint, if anything."""
    return _check_files(Path(directory), _list_model_files(Path(directory)))


def compute_fingerprint(directory: Path, *, weights_only: bool = False) -> str:
    """Return a hash of a checkpoint's state and of samples of its weights.

    It leaves out the optimizer, which a script may delete from its older checkpoints.
    """
    digest = hashlib.sha256()
    with suppress(OSError):
        if not weights_only:
            digest.update((directory / STATE_FILE).read_bytes())
        weights, _ = list_exported_files(directory)
        shards = set(directory.glob("*/*.distcp")) - set(directory.glob("optimizer*/*"))
        for path in sorted((*weights, *shards)):
            last = max(0, path.stat().st_size - _SAMPLE_SIZE)
            with path.open("rb") as file:
                for sample in range(_SAMPLES):
                    file.seek(last * sample // (_SAMPLES - 1))
                    digest.update(file.read(_SAMPLE_SIZE))
    return digest.hexdigest()


def list_exported_files(directory: Path) -> tuple[list[Path], list[Path]]:
    """Return the weights of a ``save_model``, and the small files that may belong to them."""
    weights, others = [], []
    for path in filter(Path.is_file, directory.iterdir()):
        if _EXPORTED.fullmatch(path.name):
            weights.append(path)
        elif path.suffix in _TEXT_SUFFIXES or path.name == "training_args.bin":
            if path.stat().st_size <= _MAX_COMPANION:
                others.append(path)
    return weights, others


def _choose_file(directory: Path, names: tuple[str, ...]) -> Path:
    paths = [directory / name for name in names]
    return next((path for path in paths if path.exists()), paths[0])


def _list_model_files(directory: Path) -> Iterator[Path]:
    if (directory / "config.json").exists():
        yield directory / "config.json"
    if (directory / f"{_FSDP_WEIGHTS}_0").exists() or (directory / "optimizer_0").exists():
        yield directory / f"{_FSDP_WEIGHTS}_0"
        return
    if (directory / f"{_FSDP_WEIGHTS}.bin").exists() or (directory / "optimizer.bin").exists():
        yield directory / f"{_FSDP_WEIGHTS}.bin"
    names = (_ADAPTER_CONFIG, *_ADAPTERS)
    found = [path for name in names for at in ("", "*/") for path in directory.glob(at + name)]
    for folder in sorted({path.parent for path in found}):
        yield folder / _ADAPTER_CONFIG
        yield from _expect_weights(folder, _ADAPTERS)
    if not found:
        yield from _expect_weights(directory, _WEIGHTS)


def _expect_weights(folder: Path, names: tuple[str, ...]) -> Iterator[Path]:
    """Yield the file of the weights, unless a subclass has saved them in its own way."""
    weights = _choose_file(folder, names)
    others = (path for path in folder.rglob("*") if not _STOCK.search(path.name))
    others = (path for path in others if path.is_file() and not path.name.startswith(names))
    if weights.exists() or all(path.suffix in _TEXT_SUFFIXES for path in others):
        yield weights


def _list_training_files(directory: Path, entry: dict[str, Any]) -> Iterator[Path]:
    """Yield the files besides the model's that the Trainer has written, or was about to."""
    arguments = _scan_arguments(directory / "training_args.bin")
    optimizer = _choose_file(directory, ("optimizer.pt", "optimizer.bin", "optimizer_0"))
    generators = sorted(directory.glob("rng_state*.pth"))
    has_any = generators or optimizer.exists() or (directory / _SCHEDULER).exists()
    if not has_any and arguments.get("save_only_model", True):
        return
    yield from (optimizer, directory / _SCHEDULER, *generators)
    has_scaler = entry.get("scaler", arguments.get("fp16") and not arguments.get("use_cpu"))
    if has_scaler or (directory / "scaler.pt").exists():
        yield directory / "scaler.pt"
    ranks = entry.get("ranks", arguments.get("num_processes", 1))
    if not entry:  # the ranks of a stock Trainer's other nodes may have written to other disks
        ranks = min(ranks, dist.get_world_size() if dist.is_initialized() else 1)
    if len(generators) < ranks:
        names = [f"rng_state_{rank}.pth" for rank in range(ranks)]
        yield from (directory / name for name in (names if ranks > 1 else ["rng_state.pth"]))


def _scan_arguments(path: Path) -> dict[str, int]:
    """Return the flags and small integers of pickled ``TrainingArguments``, by name."""
    values: dict[str, int] = {}
    key = None
    try:
        with zipfile.ZipFile(path) as archive:
            name = next(name for name in archive.namelist() if name.endswith("/data.pkl"))
            with archive.open(name) as file:
                data = file.read(_MAX_HEADER)
        for opcode, argument, _ in pickletools.genops(data):
            if opcode.name.endswith(("PUT", "MEMOIZE")):
                continue
            value = {"NEWTRUE": True, "NEWFALSE": False}.get(opcode.name)
            if opcode.name in ("BININT1", "BININT2"):
                value = argument
            if key is not None and value is not None:
                values.setdefault(key, value)
            key = argument if isinstance(argument, str) else None
    except Exception:  # resuming does not need this file
        return {}
    return values


def _check_files(directory: Path, paths: Iterable[Path]) -> str | None:
    return next(filter(None, (_check_file(directory, path) for path in paths)), None)


def _check_file(directory: Path, path: Path) -> str | None:
    """Return what is wrong with a file or a directory of shards, or with what its index lists."""
    try:
        if path.is_dir():
            _require_shards(path)
        elif path.suffix == ".safetensors":
            _require_tensors(path)
        elif path.suffix == ".json":
            content = json.loads(path.read_bytes())
            if path.name.endswith(".index.json"):
                names = sorted(set(content["weight_map"].values()))
                return _check_files(directory, map(path.with_name, names))
        else:
            _require_archive(path)
    except FileNotFoundError as error:
        return f"{Path(error.filename).relative_to(directory)} is missing"
    except Exception:
        return f"{path.relative_to(directory)} is truncated or damaged"
    return None


def _require_size(path: Path, size: int) -> None:
    if path.stat().st_size < size:
        raise EOFError(path)


def _require_tensors(path: Path) -> None:
    with path.open("rb") as file:
        size = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(size if size <= _MAX_HEADER else 0))
    ends = [value["data_offsets"][1] for key, value in header.items() if key != "__metadata__"]
    _require_size(path, 8 + size + max(ends, default=0))


def _require_archive(path: Path) -> None:
    """Raise unless a file of ``torch.save`` has its index, which is written last."""
    with path.open("rb") as file:
        if file.read(4) != b"\x80\x02\x8a\x0a":  # the format before torch 1.6 has none
            zipfile.ZipFile(file).close()


class _Placeholder:
    """Stands for every class and function that a pickle names, and only keeps attributes."""

    def __init__(self, *_: Any) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        vars(self).update(state if isinstance(state, dict) else {})


class _IndexReader(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return _Placeholder


def _require_shards(folder: Path) -> None:
    """Raise unless a directory of torch.distributed.checkpoint has all that its index lists."""
    ends: dict[str, int] = {}
    with (folder / ".metadata").open("rb") as file:
        for place in _IndexReader(file).load().storage_data.values():
            end = place.offset + place.length
            ends[place.relative_path] = max(end, ends.get(place.relative_path, 0))
    for name, end in ends.items():
        _require_size(folder / Path(name).name, end)
