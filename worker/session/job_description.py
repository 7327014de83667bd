"""Describes this worker's job to the coordinator, and checks that its settings have applied."""

from __future__ import annotations

import sys
from pathlib import PurePath
from typing import Final

import psutil

from gradsum.errors import ConfigError
from gradsum.proto.control import Welcome
from gradsum.proto.job_description import CHOICES, SIZES, TIMEOUTS, JobDescription, Value
from gradsum.proto.limits import MAX_SLICE
from gradsum.proto.plans import PlanMessage
from gradsum.settings.service_settings import OF_COORDINATOR, OF_SERVERS, refuse_flags
from gradsum.settings.table import Settings

_MAX_SCRIPT: Final = 60  # characters, since the whole description must fit a field of a Hello
_MAX_USER: Final = 32


def describe_job(settings: Settings) -> JobDescription:
    """Return this process's description. Raise ConfigError for an argument that cannot apply."""
    refuse_flags(settings, OF_COORDINATOR, "a worker", "gradsum coordinator")
    refuse_flags(settings, OF_SERVERS, "a worker", "gradsum server")
    script = _shorten(_name_script(), _MAX_SCRIPT)
    user = _shorten(psutil.Process().username(), _MAX_USER)
    return JobDescription(script, user, _list_given(settings))


def _shorten(name: str, limit: int) -> str:
    """Return the end of a name, without the characters that a message could not carry."""
    return "".join(filter(str.isprintable, name))[-limit:]


def _name_script() -> str:
    """Return the module that was run with ``-m``, or else the name of the script's file."""
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    if spec is not None:
        return str(spec.name).removesuffix(".__main__")
    return PurePath(sys.argv[0]).name if sys.argv else ""


def _list_given(settings: Settings) -> dict[str, Value]:
    given: dict[str, Value] = {}
    for name in (*CHOICES, *TIMEOUTS):
        if settings.origin(name) != "default":
            value = getattr(settings, name)
            given[name] = "auto" if value is None else value
    for name in SIZES:
        if size := getattr(settings, name):
            given[name] = size
    return given


def require_applied(settings: Settings, welcome: Welcome, plan: PlanMessage) -> None:
    """Raise ConfigError if a job's first plan contradicts the settings that this worker has given.

    That happens with a coordinator that does not read descriptions.
    """
    is_applied = {
        "deterministic": plan.deterministic or not settings.deterministic,
        "min_workers": bool(welcome.least) or not settings.min_workers,
    }
    if not plan.fence:  # a later plan may have other sizes
        is_applied["pack_bytes"] = plan.pack_bytes == settings.pack_bytes
        if settings.slice_bytes is not None:
            asked = min(settings.slice_bytes, MAX_SLICE)
            is_applied["slice_bytes"] = min(plan.slice_bytes, MAX_SLICE) == asked
    for name, value in _list_given(settings).items():
        if not is_applied.get(name, True):
            raise ConfigError(
                f"the coordinator has not applied the job's setting {name}={value}",
                peer="coordinator",
                hint="upgrade the coordinator, or start it with that setting",
            )
