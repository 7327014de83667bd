"""Judges the facts of all machines before the start, and reports every problem at once."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from gradsum.deploy.hosts.inspection import compute_digest
from gradsum.deploy.hosts.machine import Machine
from gradsum.deploy.service.host_messages import Target
from gradsum.errors import ConfigError


def list_problems(machine: Machine, timeout: float) -> list[str]:
    """Return what keeps one machine from starting, as clauses after its name."""
    if machine.connection.problem:
        return [machine.connection.problem]
    if machine.facts is None:
        return [f"has not answered in {timeout:g} s; if it is only slow, raise connect_timeout"]
    return list(machine.facts.problems)


def compare_targets(
    machines: Sequence[Machine], targets: Sequence[Target]
) -> Iterator[tuple[str, str]]:
    """Yield each host whose script or file is missing or differs, with a clause that says so.

    This machine's copy counts even if it does not train, since that is where the user has edited.
    """
    answers = {each.host.name: each.facts.digests for each in machines if each.facts is not None}
    for index, target in enumerate(targets):
        digests = {name: found[index] for name, found in answers.items()}
        copies = {"this machine": compute_digest(target)} | digests
        source = next((name for name, digest in copies.items() if digest), "")
        if target.is_optional and not source:
            continue
        for name, digest in digests.items():
            if not digest and target.is_optional:
                yield name, f"has no {target.name!r}, unlike {source}; copy it, or remove it there"
            elif not digest:
                yield name, f"has no {target.kind} {target.name!r}; copy or install it there"
            elif digest != copies[source]:
                yield name, f"has another {target.name!r} than {source}; copy it again"


def require_no_problem(problems: Iterable[tuple[str, str]]) -> None:
    """Raise ConfigError with a line for each problem, and the hosts that have it."""
    hosts: dict[str, list[str]] = {}
    for name, problem in problems:
        hosts.setdefault(problem, []).append(name)
    if hosts:
        lines = "".join(f"\n  {', '.join(names)}: {text}" for text, names in hosts.items())
        raise ConfigError(f"the job was not started, because of these hosts:{lines}")
