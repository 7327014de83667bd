"""``gradsum.toml``: settings from a file.

Settings are at the top level, or in a table [gradsum] or, as in pyproject.toml, [tool.gradsum]. An
unknown name is an error that suggests a setting or names the command that has such an option.
"""

from __future__ import annotations

import difflib
import os
import tomllib
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from gradsum.errors import ConfigError
from gradsum.system import textfile
from gradsum.system.paths import absolute

CONFIG_FILE: Final = "gradsum.toml"
CONFIG_VARIABLE: Final = "GRADSUM_CONFIG"

_COMMAND_OPTIONS: Final[Mapping[str, str]] = {
    option: command
    for command, names in {
        "status": "json timeout",
        "jobs": "finished no_finished",
        "stop": "now",
        "keygen": "role",
        "trace merge": "out",
        "tune": "file",
        "top": "interval",
        "doctor": "device deadline",
        "launch": "standalone nproc_per_node max_restarts preload join nnodes node_rank "
        "master_addr master_port module no_python grace verbose relay_shards serve "
        "leave_exit_code finished_file saved_file unsaved_exit_code failover wait_for_leader",
        "run": "hosts hostfile server_hosts env python accelerate_config",
        "server": "shards shard relay jobs",
        "table-server": "memory",
        "coordinator": "workers servers share journal once port_file "
        "outlive_job stand_by min_servers also_bind",
    }.items()
    for option in names.split()
}
"""Options that are not settings, and the command that has them."""


def find(named: str | os.PathLike[str] | None) -> Path | None:
    """Return the given path, else ./gradsum.toml if present (even as a broken link), or None."""
    path = absolute(named or CONFIG_FILE)
    return path if named or os.path.lexists(path) else None


def read(path: Path, known: Collection[str]) -> dict[str, Any]:
    """Read settings from a TOML file. Raise ConfigError if that fails or a key is unknown."""
    try:
        document = tomllib.loads(textfile.read(path))
    except OSError as error:
        gone = path.is_symlink() and not path.exists()
        text = f"broken symbolic link to {os.readlink(path)}" if gone else error.strerror
        raise ConfigError(
            f"cannot read {path}: {text}", hint=f"see --config and {CONFIG_VARIABLE}"
        ) from None
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(
            f"{path} is not TOML: {error}",
            hint='write numbers as lease = 10.0, and quote strings: coordinator = "host:7700"',
        ) from None
    except ValueError as error:
        raise ConfigError(f"cannot read {path}: {error}") from None
    table = _settings(document, path)
    require_known(table, known, f"{path}: ")
    return table


def _settings(document: dict[str, Any], path: Path) -> dict[str, Any]:
    """Extract gradsum's settings from a parsed TOML document."""
    tool = document.get("tool")
    if isinstance(tool, dict) and isinstance(tool.get("gradsum"), dict):
        return dict(tool["gradsum"])
    if path.name == "pyproject.toml":
        raise ConfigError(f"{path} has no table [tool.gradsum]", hint="put the settings there")
    own = document.pop("gradsum", {})
    if not isinstance(own, dict):
        raise ConfigError(
            f"{path}: gradsum is {own!r}, not a table", hint="put settings into a table [gradsum]"
        )
    if twice := own.keys() & document.keys():
        raise ConfigError(
            f"{path} sets {min(twice)} twice", hint="set it at the top level or in [gradsum]"
        )
    return document | own


def require_known(names: Iterable[str], known: Collection[str], where: str = "") -> None:
    """Raise ConfigError for an unknown name, suggesting a similar setting or command."""
    for name in names:
        if name in known:
            continue
        plain = name.strip().lower().replace("-", "_").removeprefix("gradsum_")
        close = difflib.get_close_matches(plain, known, n=1)
        if plain in _COMMAND_OPTIONS:
            command, flag = _COMMAND_OPTIONS[plain], "--" + plain.replace("_", "-")
            hint = f"it is only a command-line option: gradsum {command} {flag}"
        elif close:
            hint = f"did you mean {close[0]}?"
        else:
            hint = "gradsum doctor lists all settings"
        raise ConfigError(f"{where}there is no setting {name!r}", hint=hint)
