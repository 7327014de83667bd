"""Loads a rank's part of a model from safetensors files, one tensor at a time.

Keys are renamed and merged by transformers' own conversion mapping. A file is mapped only while one
tensor is copied from it, so its pages do not accumulate in resident memory.
"""

from __future__ import annotations

import copy
import json
import logging
import os
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import torch
from torch.nn import Module

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.compat.huggingface import (
    IS_INITIALIZED,
    download_file,
    get_dtype_plan,
    import_weight_conversion,
)
from gradsum.worker.compat.library_versions import is_older, require_version
from gradsum.worker.elastic.checkpoint.adapters import Adapters
from gradsum.worker.elastic.checkpoint.state_dict import (
    Entry,
    Rows,
    get_full_shape,
    list_entries,
    unwrap_model,
)
from gradsum.worker.tensors.foreign import is_foreign, make_foreign, set_data
from gradsum.worker.tensors.holders import get_holders

_WEIGHTS: Final = "model.safetensors"
_INDEX: Final = f"{_WEIGHTS}.index.json"
_HINT: Final = "build the model from the configuration of this checkpoint"
_COPY_AGAIN: Final = "download or copy it again"
type _Key = tuple[str, str, str | None, Any]
_log = logging.getLogger("gradsum.worker")


def _read_json(path: Path) -> dict[str, Any]:
    try:
        content = json.loads(path.read_bytes())
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is truncated or damaged: {error}", hint=_COPY_AGAIN) from None
    if not isinstance(content, dict):
        text = f"{path} is truncated or damaged: it is not a JSON object"
        raise UsageError(text, hint=_COPY_AGAIN)
    return content


def _list_shards(index: Path) -> list[str]:
    """Return the files that an index names, none of which may be outside its directory."""
    weights = _read_json(index).get("weight_map")
    if not isinstance(weights, dict):
        raise UsageError(f"{index} is damaged: it has no weight_map", hint=_COPY_AGAIN)
    for name in weights.values():
        if type(name) is not str or "\0" in name or {"", ".."} & set(name.split("/")):
            text = f"{index} names {name!r:.100}, which is not a file in its directory"
            raise UsageError(text, hint="copy the weights there, and give the index their names")
    return sorted(set(weights.values()))


class _Files:
    """The safetensors files of a directory or of a repository on the Hugging Face Hub."""

    def __init__(self, source: str) -> None:
        self.source = source
        config = self.find("config.json")
        if config and _read_json(config).get("quantization_config"):
            raise UsageError(
                f"{source} is quantized, which load_pretrained does not support",
                hint="dequantize it with from_pretrained, and save it with save_pretrained",
            )
        self.paths: dict[str, Path] = {}
        index = None if self.find(_WEIGHTS) else self.find(_INDEX)
        for name in _list_shards(index) if index else [_WEIGHTS]:
            if (path := self.find(name)) is None:
                is_adapter = self.find("adapter_config.json")
                note = ": it holds an adapter. Load its base model, then call load_adapter()"
                raise FileNotFoundError(f"{source} has no {name}{note if is_adapter else ''}")
            with self._open(path) as file:
                self.paths |= dict.fromkeys(file.keys(), path)

    def find(self, name: str) -> Path | None:
        """Return the path of a file, downloading it if necessary, or None if it does not exist."""
        directory = Path(self.source)
        if directory.is_dir() or directory.is_absolute():
            return directory / name if os.path.isfile(directory / name) else None
        path = download_file(self.source, name)
        return Path(path) if path else None

    def _open(self, path: Path) -> Any:
        from safetensors import SafetensorError, safe_open

        try:
            return safe_open(path, "pt")
        except SafetensorError as error:
            raise UsageError(f"{path} is truncated or damaged: {error}", hint=_COPY_AGAIN) from None

    def map_tensor(self, key: str) -> torch.Tensor:
        """Return a memory-mapped tensor. Only the rows that are accessed are read."""
        with self._open(self.paths[key]) as file, torch.device("cpu"):
            tensor: torch.Tensor = file.get_tensor(key)
        return tensor


@torch.no_grad()
def load_pretrained(
    rank: int, model: Module, source: str, device: torch.device | str | None = None
) -> list[str]:
    """Load the tensors that ``rank`` holds; see ``gradsum.load_pretrained``."""
    model, files = unwrap_model(model), _Files(source)
    adapters = Adapters(model)
    base = adapters.base
    if _is_transformers(base):
        require_version("load_pretrained", "transformers")
        if is_older("transformers", "5.1.0"):
            _tie_meta_weights(model, adapters)
    entries = [e for e in list_entries(model) if isinstance(e.value, torch.Tensor)]
    held = [entry for entry in entries if entry.is_held_by(rank)]

    def list_names(entry: Entry) -> list[str]:
        if entry.value in adapters:
            return entry.names
        return [name if name in files.paths else adapters.strip_name(name) for name in entry.names]

    known = {name: entry for entry in entries for name in list_names(entry)}
    wanted: dict[str, list[Entry]] = {}
    for entry in held:
        for name in list_names(entry):
            wanted.setdefault(name, []).append(entry)
    ties = getattr(base, "all_tied_weights_keys", {}).items()
    pairs = [tuple(map(adapters.strip_name, tie)) for pair in ties for tie in (pair, pair[::-1])]
    keys = list(_map_keys(base, files, {b: known[a] for a, b in pairs if a in known} | known))
    stored = {name for _, name, *_ in keys}
    for name, other in pairs:  # only one of them may be stored, and that one be another rank's
        if name in wanted and name not in stored:
            wanted[other] = [*wanted.get(other, ()), *wanted[name]]

    target = torch.device(device or "cpu")
    loaded: dict[int, torch.Tensor] = {}
    unused: list[str] = []
    first_wanted = {name: targets[0] for name, targets in wanted.items()}
    for name, tensor in _read_tensors(base, files, keys, first_wanted, unused):
        for value in (entry.value for entry in wanted[name]):
            if (first := loaded.get(id(value))) is not None:
                if not torch.equal(first, tensor.to(first)):
                    raise MismatchError(f"{name!r} is tied here, but not in {source}", hint=_HINT)
            elif value.is_meta:
                dtype = _choose_dtype(base, name, value.dtype)
                loaded[id(value)] = torch.empty_like(value, dtype=dtype, device=target)
                loaded[id(value)].copy_(tensor)
            else:
                loaded[id(value)] = value.copy_(tensor)
    is_related = bool(loaded) or not known.keys().isdisjoint(unused)
    unused = [name for name in unused if name not in known]
    # Other ranks may hold the rest, unless this rank has some rows of every split tensor.
    if unused and all(e.holders is None or (e.rows and len(e.value)) for e in entries):
        _log.info("%d tensors of %s are unused: %s", len(unused), source, unused[:5])

    missing = [entry for entry in held if id(entry.value) not in loaded]
    adapters.prepare({e.names[0]: e.value for e in missing if e.value in adapters})
    missing = [entry for entry in missing if entry.value not in adapters]
    for entry in missing:
        name = entry.names[0]
        if short := _find_wrapped(list_names(entry)[0], unused):
            hint = "load the weights before another library wraps or parametrizes the layer"
            raise MismatchError(f"{source} has {short!r}, but no {name!r}", tensor=name, hint=hint)
        if entry.rows or not _is_transformers(base) or not is_related:
            raise MismatchError(f"{source} has no {name!r}", tensor=name, hint=_HINT)
    _materialize(rank, model, adapters, loaded, target)
    adapters.initialize()
    if device is not None:
        _move(rank, model, target)
    generation = getattr(base, "generation_config", None)
    if generation is not None and (path := files.find("generation_config.json")):
        base.generation_config = generation.from_pretrained(path.parent)
    names = [entry.names[0] for entry in missing]
    if names:
        _log.info("not in %s, and therefore newly initialized: %s", source, ", ".join(names))
    return names


def _tie_meta_weights(model: Module, adapters: Adapters) -> None:
    """Tie the weights that transformers 5.0 leaves apart in a model built on the meta device."""
    named = dict(model.named_parameters(remove_duplicate=False))
    paths = {adapters.strip_name(name): name for name in named if named[name] not in adapters}
    for pair in getattr(adapters.base, "all_tied_weights_keys", {}).items():
        target, source = (paths.get(adapters.strip_name(name)) for name in pair)
        if not (target and source) or named[target] is named[source]:
            continue
        tensors = named[target], named[source]
        if not any(t.is_meta for t in tensors):
            continue
        if any(map(get_holders, tensors)):
            raise UsageError(
                f"transformers 5.0 has not tied {target!r} to {source!r} on the meta device",
                hint="call model.tie_weights() before the model is split, or upgrade transformers",
            )
        owner, _, attribute = target.rpartition(".")
        setattr(model.get_submodule(owner), attribute, named[source])


def _find_wrapped(name: str, stored: list[str]) -> str | None:
    """Return the stored name that ``name`` extends, as ``fc.inner.weight`` does ``fc.weight``."""

    def is_within(short: str) -> bool:
        parts = iter(re.split(r"[._]", name))
        return all(part in parts for part in re.split(r"[._]", short))

    return next(filter(is_within, stored), None)


def _is_transformers(model: Module) -> bool:
    """Return whether transformers maps the keys. Its early releases are loaded by name alone."""
    return hasattr(model, "base_model_prefix") and hasattr(model, "initialize_weights")


def _choose_dtype(model: Any, name: str, dtype: torch.dtype) -> torch.dtype:
    """Return ``dtype``, or float32 for tensors that transformers keeps in full precision."""
    plan = get_dtype_plan(model, dtype)
    return next((plan[key] for key in plan if re.search(key.replace("*", ".*"), name)), dtype)


def _map_keys(model: Any, files: _Files, wanted: dict[str, Entry]) -> Iterator[_Key]:
    """Yield each stored key with its name in the model, and the matching pattern and converter."""
    if not _is_transformers(model):
        yield from ((key, key, None, None) for key in files.paths)
        return
    loading, get_model_conversion_mapping = import_weight_conversion()
    mapping, prefix = get_model_conversion_mapping(model), model.base_model_prefix
    renamings = [rule for rule in mapping if isinstance(rule, loading.WeightRenaming)]
    converters = [rule for rule in mapping if isinstance(rule, loading.WeightConverter)]
    by_pattern = {pattern: rule for rule in converters for pattern in rule.source_patterns}
    for key in sorted(files.paths, key=loading.dot_natural_key):
        name, pattern = loading.rename_source_key(key, renamings, converters, prefix, wanted)
        if name not in wanted and key in wanted:
            name, pattern = key, None
        yield key, name, pattern, by_pattern[pattern] if pattern else None


def _read_tensors(
    model: Module,
    files: _Files,
    stored: list[_Key],
    wanted: dict[str, Entry],
    unused: list[str],
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the name and this rank's rows of each wanted tensor. Add the others to ``unused``."""

    def select(name: str, tensor: torch.Tensor, is_sliced: bool = False) -> torch.Tensor:
        entry = wanted[name]
        shape = get_full_shape(tensor.shape, entry.rows if is_sliced else None)
        if shape != entry.full_shape:
            raise MismatchError(
                f"{name!r} has shape {entry.full_shape} in the model, but {shape} in "
                f"{files.source}",
                tensor=name,
                hint=_HINT,
            )
        return tensor[entry.rows[0] : entry.rows[1]] if entry.rows and not is_sliced else tensor

    conversions: dict[str, tuple[Any, dict[str, list[str]]]] = {}
    for key, name, pattern, converter in stored:
        if name not in wanted:
            unused.append(name)
        elif pattern is None:
            yield name, select(name, files.map_tensor(key))
        else:
            conversions.setdefault(name, (converter, defaultdict(list)))[1][pattern].append(key)
    for name, (template, sources) in conversions.items():
        converter, rows = copy.deepcopy(template), wanted[name].rows
        rows = rows if rows and _has_key_per_row(converter, sources, rows) else None
        for pattern, keys in sources.items():
            for key in keys[rows[0] : rows[1]] if rows else keys:
                converter.add_tensor(name, key, pattern, files.map_tensor(key))
        try:
            results = converter.convert(name, model=_Unsplit(model, wanted), config=model.config)
        except (RuntimeError, ValueError) as error:
            raise MismatchError(
                f"cannot assemble {name!r} from {files.source}: {error}", tensor=name, hint=_HINT
            ) from error
        results = results[0] if isinstance(results, tuple) else results  # a pair in 5.0
        for target in results.keys() & wanted.keys():
            result = results.pop(target)
            tensor = result[0] if isinstance(result, list) else result
            yield target, select(target, tensor, bool(rows))


def _has_key_per_row(converter: Any, sources: dict[str, list[str]], rows: Rows) -> bool:
    """Return whether row i of the result depends only on the i-th key of each source pattern."""
    first, *rest = ((type(op).__name__, getattr(op, "dim", 0)) for op in converter.operations)
    return (
        first == ("MergeModulelist", 0)
        and all(kind == "Concatenate" and dim > 0 for kind, dim in rest)
        and all(len(keys) == rows[2] for keys in sources.values())
    )


class _Unsplit:
    """A view of the model with full shapes, from which converters decide whether to transpose."""

    def __init__(self, model: Module, entries: dict[str, Entry]) -> None:
        self._model, self._entries = model, entries

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    def get_parameter(self, name: str) -> torch.Tensor:
        return torch.empty(self._entries[name].full_shape, device="meta")


def _is_placeholder(rank: int, tensor: torch.Tensor) -> bool:
    holders = get_holders(tensor)
    return is_foreign(tensor) or (holders is not None and rank not in holders.ranks)


def _materialize(
    rank: int,
    model: Module,
    adapters: Adapters,
    loaded: dict[int, torch.Tensor],
    device: torch.device,
) -> None:
    """Give all meta tensors their data, and initialize those that the checkpoint lacks."""
    tensors = dict([*model.named_parameters(), *model.named_buffers()])
    base, fresh = adapters.base, {}
    for name, tensor in tensors.items():
        if not tensor.is_meta or id(tensor) in loaded or _is_placeholder(rank, tensor):
            continue
        fill = torch.nan if tensor.is_floating_point() else 0
        if tensor in adapters or not tensor.numel():
            loaded[id(tensor)] = torch.full_like(tensor, fill, device=device)
        elif _is_transformers(base):
            set_data(tensor, torch.full_like(tensor, fill, device=device))
            fresh[name] = tensor
        else:
            raise _describe_uninitialized(name)
    if fresh:
        for name, tensor in tensors.items():
            is_blank = name in fresh or (tensor.is_meta and tensor in adapters)
            vars(tensor)[IS_INITIALIZED] = not is_blank
        for module in base.modules():
            vars(module)[IS_INITIALIZED] = False
        base.initialize_weights()  # cannot overwrite loaded tensors, which are still meta
    for name, tensor in tensors.items():
        if id(tensor) in loaded and tensor.is_meta:
            set_data(tensor, loaded[id(tensor)])
        elif tensor.is_meta:
            make_foreign(tensor, device, name)
    for name, tensor in fresh.items():
        if tensor.isnan().any():
            raise _describe_uninitialized(name)


def _describe_uninitialized(name: str) -> UsageError:
    return UsageError(
        f"{name!r} is on the meta device, but is neither stored nor initialized by the model",
        tensor=name,
        hint="create it on a real device before load_pretrained",
    )


def _move(rank: int, model: Module, device: torch.device) -> None:
    for tensor in (*model.parameters(), *model.buffers()):
        if not _is_placeholder(rank, tensor):
            tensor.data = tensor.data.to(device)
