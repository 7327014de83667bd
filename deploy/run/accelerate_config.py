"""``gradsum run --accelerate-config``: starts the workers as ``accelerate launch`` would.

Accelerate reads the file and chooses the workers' variables, so gradsum knows none of its options
for training. Only the machines and ranks are translated, into options of torchrun.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.run import accelerate_default
from gradsum.deploy.run.accelerate_topology import Topology, choose_topology
from gradsum.errors import ConfigError, GradsumError
from gradsum.system import textfile

_FLAG: Final = "--accelerate-config"


def apply(file: str | None, words: Sequence[str]) -> list[str]:
    """Set the variables of Accelerate's ``file``, and return torchrun's completed ``words``.

    Without a file, only prepare the note on Accelerate's default one.

    Raises:
        ConfigError: If the file cannot be read or applied.
    """
    accelerate_default.watch(is_replaced=file is not None)
    if file is None:
        return list(words)
    text = _read(file)
    accelerate = _import_accelerate()
    with _copy(file, text) as path:
        config = accelerate.load(path)
        _require_own_machines(config)
        topology = choose_topology(config, words)
        variables = accelerate.prepare_variables(path, _choose_flags(config, topology))
    for name in ("MASTER_ADDR", "MASTER_PORT"):  # torchrun sets them
        variables.pop(name, None)
    os.environ.update(variables)
    return [*topology.options, *words]


def _read(file: str) -> str:
    try:
        text = textfile.read(Path(os.path.expanduser(file)))
    except OSError as error:
        hint = "pass the file that accelerate launch takes as --config_file, on each machine"
        raise ConfigError(f"{_FLAG} {file}: {error.strerror}", hint=hint) from None
    except ValueError:
        raise ConfigError(f"{_FLAG} {file}: not a text file", hint="save it as UTF-8") from None
    if not text.strip():
        raise ConfigError(f"{_FLAG} {file}: the file is empty", hint="run accelerate config")
    return text


def _import_accelerate() -> Any:
    try:
        return import_module("gradsum.worker.compat.accelerate_launch")
    except ImportError as error:
        hint = "install accelerate into the environment of gradsum"
        raise ConfigError(f"{_FLAG} needs Accelerate: {error}", hint=hint) from None


@contextmanager
def _copy(file: str, text: str) -> Iterator[str]:
    """Yield the path of a copy that Accelerate can read, and let all errors name the original."""
    suffix = ".yaml"
    if file.lower().endswith(".json"):
        suffix = ".json"
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=suffix) as copy:
        copy.write(text)
        copy.flush()
        try:
            yield copy.name
        except GradsumError as error:
            raise ConfigError(f"{_FLAG} {file}: {error.message}", hint=error.hint) from None
        except Exception as error:  # Accelerate checks few types, so a bad file can raise anything
            cause = " ".join(str(error).replace(copy.name, file).split())
            raise ConfigError(
                f"{_FLAG} {file}: Accelerate cannot use this file: {cause}",
                hint="it must be a YAML or JSON file that accelerate launch accepts here, such as "
                "one that accelerate config has written",
            ) from None


def _require_own_machines(config: Any) -> None:
    """Refuse a file for workers that torchrun cannot start."""
    hint = "use accelerate launch, or a file for this machine's GPUs or CPUs"
    if config.compute_environment != "LOCAL_MACHINE":
        name = config.compute_environment.value
        raise ConfigError(f"gradsum cannot apply compute_environment: {name}", hint=hint)
    if config.distributed_type == "XLA":
        raise ConfigError("gradsum cannot apply distributed_type: XLA, for TPUs", hint=hint)


def _choose_flags(config: Any, topology: Topology) -> dict[str, object]:
    """Return the flags of ``accelerate launch`` for the job that really starts."""
    flags: dict[str, object] = {
        "num_machines": topology.machines,
        "num_processes": topology.machines * topology.workers,
        # Accelerate checks these, but torchrun's options decide where the machines meet.
        "machine_rank": 0,
        "main_process_ip": "127.0.0.1",
        "main_process_port": 0,
    }
    if isinstance(config.gpu_ids, list):
        flags["gpu_ids"] = ",".join(map(str, config.gpu_ids))
    elif config.gpu_ids is not None:
        flags["gpu_ids"] = config.gpu_ids
    return flags
