"""Writes down what this source tree offers to programs:

    PYTHONPATH=$PWD/src:$PWD python -m tests.promises.record > tests/promises/VERSION.json

test_promises.py holds every later tree against these lists, so each release adds one. For an older
tree, name its ``src`` first in PYTHONPATH.
"""

from __future__ import annotations

import argparse
import inspect
import json
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

import gradsum
from gradsum import cli, config, settings_table
from tests.promises.calls import CALLS, NOT_CALLED
from tests.promises.monitoring import monitored_job, read_metrics, read_routes
from tests.promises.shapes import Shape, of_name, of_value, public_names

MODULES = (
    "gradsum",
    "gradsum.errors",
    "gradsum.horovod",
    "gradsum.horovod.elastic",
    "gradsum.huggingface",
    "gradsum.moe",
    "gradsum.torch",
)

LAUNCHERS = {
    "torchrun": "RANK=3 WORLD_SIZE=4 LOCAL_RANK=1 LOCAL_WORLD_SIZE=2 GROUP_RANK=1 "
    "TORCHELASTIC_RUN_ID=digits TORCHELASTIC_RESTART_COUNT=1",
    "srun": "SLURM_JOB_ID=17 SLURM_STEP_ID=0 SLURM_NODEID=1 SLURM_NNODES=2 SLURM_PROCID=3 "
    "SLURM_NTASKS=4 SLURM_STEP_NUM_TASKS=4 SLURM_LOCALID=1 SLURM_NTASKS_PER_NODE=2 "
    "SLURM_TASKS_PER_NODE=2(x2) SLURM_STEP_TASKS_PER_NODE=2(x2)",
    "kubernetes": "JOB_COMPLETION_INDEX=3",
}
"""What they set for one of their workers."""


class _Made(BaseException):
    """Carries a command's finished parser out of ``main``."""

    def __init__(self, parser: argparse.ArgumentParser) -> None:
        self.parser = parser


def _parser_of(command: str) -> argparse.ArgumentParser:
    def stop(parser: argparse.ArgumentParser, *_: object) -> None:
        raise _Made(parser)

    with mock.patch.object(argparse.ArgumentParser, "parse_known_args", stop):
        try:
            cli.main([command])
        except _Made as made:
            return made.parser
    raise SystemExit("argparse does not read the command line")


def _commands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    groups = [a for a in parser._actions if isinstance(a, argparse._SubParsersAction)]
    return {name: sub for group in groups for name, sub in group.choices.items()}


def _options(parser: argparse.ArgumentParser, command: str) -> dict[str, Shape]:
    """By the words of a command line: ``launch --servers``, ``trace action``."""
    found: dict[str, Shape] = {}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            continue
        shape = {
            "default": str(action.default) if action.default is not argparse.SUPPRESS else None,
            "takes": 0 if action.nargs == 0 else action.nargs or 1,
            "required": action.required,
        }
        if action.choices is not None:
            shape["one of"] = sorted(map(str, action.choices))
        for word in action.option_strings or [action.dest]:
            found[f"{command} {word}"] = shape
    for name, sub in _commands(parser).items():
        found |= _options(sub, f"{command} {name}")
    return found


def options() -> dict[str, Shape]:
    """Every option of every command."""
    found: dict[str, Shape] = {}
    for name in _commands(_parser_of("version")):
        found |= _options(_commands(_parser_of(name))[name], name)
    return found


def settings() -> dict[str, Shape]:
    """Every setting, and what launchers' variables say."""
    found: dict[str, Shape] = {}
    for each in settings_table.options():
        found[each.name] = {"default": each.default, "flag": each.flag, "variable": each.variable}
        if "|" in each.kind.metavar:
            found[each.name]["one of"] = sorted(each.kind.metavar.split("|"))
    for launcher, text in LAUNCHERS.items():
        read = config.load({}, dict(word.split("=") for word in text.split()))
        given = [name for name, _ in read.origins]
        found[launcher] = {name: getattr(read, name) for name in sorted(given)}
    return found


def names() -> dict[str, Shape]:
    """Every public name."""
    return {
        f"{place}.{name}": of_name(getattr(module, name))
        for place in MODULES
        for module in [import_module(place)]
        for name in public_names(module)
    }


def returns(wanted: set[str]) -> dict[str, Shape]:
    """What kind of value each call returns, made in a job of one process."""
    gradsum.shutdown()
    gradsum.init(config.load({}, {}))
    try:
        return {name: of_value(call()) for name, call in CALLS.items() if name in wanted}
    finally:
        gradsum.shutdown()


def everything() -> dict[str, dict[str, Shape]]:
    """The whole list."""
    found = names()
    with tempfile.TemporaryDirectory() as folder, monitored_job(Path(folder)) as addresses:
        metrics, routes = read_metrics(addresses), read_routes(addresses)
    return {
        "names": found,
        "returns": returns(set(found)),
        "options": options(),
        "settings": settings(),
        "metrics": metrics,
        "routes": routes,
    }


def _without_call(found: dict[str, Shape]) -> list[str]:
    """Functions of which nobody has said how to call them."""
    functions = {
        id(value): name for name in reversed(found) if inspect.isfunction(value := _resolve(name))
    }
    return sorted(set(functions.values()) - CALLS.keys() - NOT_CALLED)


def _resolve(name: str) -> Any:
    place, _, last = name.rpartition(".")
    return getattr(import_module(place), last)


def main() -> None:
    found = everything()
    if missing := _without_call(found["names"]):
        sys.exit(f"calls.py lacks a call of {', '.join(missing)}")
    parts = [
        f"{json.dumps(part)}: {{\n"
        + ",\n".join(f"  {json.dumps(k)}: {json.dumps(v)}" for k, v in sorted(items.items()))
        + "\n}"
        for part, items in found.items()
    ]
    print("{" + ",\n".join(parts) + "}")


if __name__ == "__main__":
    main()
