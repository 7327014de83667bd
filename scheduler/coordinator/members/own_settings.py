"""Applies the settings that a job brings to its coordinator, for that job alone (E21).

The operator's settings are the defaults. Until a job has its first plan, any of its workers may add
a setting, so that it suffices to give one on a single machine. A worker is refused if it asks for
another value than the job has, so no setting is dropped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, replace
from typing import Any, Final

from gradsum.errors import ConfigError
from gradsum.proto.control import Hello, Refusal
from gradsum.proto.job_description import CHOICES, SIZES, TIMEOUTS, read_description
from gradsum.scheduler.coordinator.members.admission import is_late_restart, refuse_malformed
from gradsum.scheduler.coordinator.members.job_settings import (
    Config,
    require_bounds,
    require_short_wait,
)
from gradsum.scheduler.coordinator.members.member import WORKER
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.tuning.slice_size import START
from gradsum.settings.table import Settings, options

_OPTIONS: Final = {option.name: option for option in options()}
_DEFAULTS: Final = Settings()


class OwnSettings:
    """Keeps ``config``, which all parts of a core share, at the values of the current job.

    ``is_planned`` returns whether the job's first plan has been made.
    """

    def __init__(self, config: Config, members: Membership, is_planned: Callable[[], bool]) -> None:
        self._is_planned = is_planned
        self._operators = replace(config)
        self._config = config
        self._members = members
        self._given: dict[str, Any] = {}

    def restore(self, hellos: Iterable[Hello]) -> None:
        """Take the settings of a job from the registrations in its journal."""
        given: dict[str, Any] = {}
        for hello in hellos:
            given |= read_description(hello).settings
        if given:  # its limits were checked when it began, and a restart must not end it
            self._use(given, apply_settings(self._operators, given))

    def prepare(self, hello: Hello) -> Refusal | None:
        """Take the settings of a worker that may begin a job, since they decide its admission."""
        members = self._members
        if hello.role != WORKER or members.job is not None or refuse_malformed(hello):
            return None
        if is_late_restart(members, hello):  # it is judged by the settings of the job that is over
            return None
        return self._change(dict(read_description(hello).settings))

    def admit(self, hello: Hello) -> Hello | Refusal:
        """Add the settings of a worker that has a place, and return its Hello for the journal."""
        if hello.role != WORKER:
            return hello
        description = read_description(hello)
        asked = description.settings
        try:
            wanted = apply_settings(self._operators, self._given | dict(asked))
        except ConfigError as error:
            return Refusal(error.message, error.hint or "")
        is_begun = self._is_planned()
        for name in asked.keys() - set(TIMEOUTS):
            # The workers that are there have been told the sizes of the job.
            is_fixed = is_begun or name in SIZES or name in self._given
            if is_fixed and _show(wanted, name) != _show(self._config, name):
                return Refusal(
                    f"this process has {name}={_show(wanted, name)}, but job {hello.job!r} has "
                    f"{name}={_show(self._config, name)}",
                    "give all machines of the job the same value",
                )
        if not is_begun:
            added = {name: value for name, value in asked.items() if name not in TIMEOUTS}
            if refusal := self._change(self._given | added):
                return refusal
        if asked == self._given:
            return hello
        # The workers that have brought the settings may leave before the coordinator restarts.
        return hello._replace(data=description._replace(settings=self._given).encode())

    def _change(self, given: dict[str, Any]) -> Refusal | None:
        try:
            config = apply_settings(self._operators, given)
            _require_limits(config, given)
        except ConfigError as error:
            return Refusal(error.message, error.hint or "")
        self._use(given, config)
        return None

    def _use(self, given: dict[str, Any], config: Config) -> None:
        self._given = given
        for field in fields(Config):
            setattr(self._config, field.name, getattr(config, field.name))
        self._members.places = config.places if config.elastic else 0


def apply_settings(operators: Config, given: Mapping[str, Any]) -> Config:
    """Return the configuration of a job with these settings. Raise ConfigError for invalid ones."""
    values = {name: _parse(name, value) for name, value in given.items()}
    for name in values.keys() & set(TIMEOUTS):
        # Each process also has a timeout of its own, so only a longer one concerns the coordinator.
        default = getattr(_DEFAULTS, name)
        if getattr(operators, name) != default or values[name] <= default:
            del values[name]
    if "lease" in values:
        values["is_lease_given"] = True
    if "slice_bytes" in values:
        size = values["slice_bytes"] or operators.schedule_bytes
        values["auto_slices"] = size is None
        values["slice_bytes"] = size or START
    return replace(operators, **values)


def _parse(name: str, value: object) -> Any:
    if name not in (*CHOICES, *SIZES, *TIMEOUTS):
        hint = "upgrade the coordinator, or remove that setting"
        raise ConfigError(f"this coordinator cannot apply the setting {name[:40]!r}", hint=hint)
    kind = _OPTIONS[name].kind
    try:
        return kind.read(value)
    except ValueError, TypeError, OverflowError:
        hint = f"{name} must be {kind.allowed}"
        raise ConfigError(f"the job has an invalid value for {name}", hint=hint) from None


def _require_limits(config: Config, given: Mapping[str, Any]) -> None:
    if given.keys() & set(SIZES):
        require_bounds(config.workers, config.min_workers, config.max_workers)
    if config.elastic and "min_workers_wait" in given:
        require_short_wait(config.min_workers_wait, config.stall_timeout)
    if config.elastic and 0 < config.worker_limit < config.places:
        raise ConfigError(
            f"the job may grow to {config.places} workers, but this coordinator admits "
            f"{config.worker_limit}",
            hint="lower the job's --max-workers, or start the coordinator with a larger one",
        )


def _show(config: Config, name: str) -> object:
    """Return a job's value of a setting, as its user would write it."""
    if name == "max_workers":
        return config.places
    if name == "slice_bytes" and config.auto_slices:
        return "auto"
    return getattr(config, name)
