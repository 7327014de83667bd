"""Chooses the environment variables that every machine of ``--hosts`` gets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from gradsum.deploy.service.worker_environment import clean
from gradsum.errors import ConfigError
from gradsum.settings.table import Settings, options

OF_ONE_MACHINE: Final = ("bind", "advertise", "site")
"""The settings that describe one machine. Each takes them from its own environment."""

_PREFIXES: Final = ("GRADSUM_", "NCCL_", "GLOO_", "TORCH", "PYTORCH_")
_NAMES: Final = ("PYTHONPATH", "GRADSUM_COORDINATOR", "GRADSUM_JOB")
_KEPT_HERE: Final = (
    *(f"GRADSUM_{name.upper()}" for name in OF_ONE_MACHINE),
    *("GRADSUM_PRIVATE_KEY", "NCCL_HOSTID", "NCCL_COMM_ID", "TORCHELASTIC_"),
)


def choose_forwarded(env: Mapping[str, str], added: Iterable[str]) -> dict[str, str]:
    """Return the variables of gradsum, NCCL, torch and Python's path, and those of ``--env``.

    Raises:
        ConfigError: If ``--env`` names a variable that has no value.
    """
    names = [name for name in clean(env) if name.startswith(_PREFIXES)]
    names += [name for name in _NAMES if name in env]
    chosen = {name: env[name] for name in names if not name.startswith(_KEPT_HERE)}
    for entry in added:
        name, equals, value = entry.partition("=")
        if not name or not (equals or name in env):
            hint = "export it, or write --env NAME=VALUE"
            raise ConfigError(f"--env {name!r} is not a variable that is set here", hint=hint)
        chosen[name] = value if equals else env[name]
    return chosen


def adapt_for_servers(forwarded: Mapping[str, str], settings: Settings) -> dict[str, str]:
    """Return the variables of a machine that only runs servers, and has none of the job's files."""
    variables = dict(forwarded)
    for option in options():
        value = getattr(settings, option.name)
        is_given = settings.origin(option.name) != "default" and value is not None
        if is_given and option.name not in OF_ONE_MACHINE:
            variables[option.variable] = str(value)
    variables.pop("GRADSUM_CONFIG", None)
    return variables | {"GRADSUM_HTTP": "off"}  # the job's page is the coordinator's
