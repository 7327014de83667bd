"""Lists what this source tree offers to programs, whether or not the manual shows it.

An interface maps each *place*, such as ``flags of gradsum launch``, to its names. Each name has a
value, such as its default, or None if only its existence matters.
"""

import inspect
import pkgutil
from importlib import import_module

import torch
from torch import nn
from torch.utils.data import DataLoader

import gradsum
from gradsum import config
from gradsum.deploy.cli import exit_codes
from gradsum.deploy.cli.arguments import _parsers
from gradsum.settings.configfile import CONFIG_VARIABLE
from gradsum.settings.runs import NAME_VARIABLE
from gradsum.settings.table import options
from tests.promises.models import make_batch, make_blocks, make_sgd
from tests.promises.monitoring import read_monitoring

MODULES = (
    "gradsum",
    "gradsum.deploy.ray_service",
    "gradsum.errors",
    "gradsum.horovod",
    "gradsum.horovod.elastic",
    "gradsum.huggingface",
    "gradsum.moe",
    "gradsum.torch",
)


def read_interface(folder):
    """Return the whole interface. This runs a job in ``folder``."""
    return read_python() | read_commands() | read_settings() | read_monitoring(folder)


def read_python():
    """Return the public names, the attributes of their objects, and the arguments of both."""
    examples = pkgutil.iter_modules(import_module("gradsum.examples").__path__)
    found = {"modules of gradsum.examples": dict.fromkeys(each.name for each in examples)}
    gradsum.init(config.load({"log_level": "ERROR"}, {}))
    try:
        objects = _make_objects()
        for module in MODULES:
            values = _read_module(import_module(module))
            found[f"names of {module}"] = dict.fromkeys(values)
            for name, value in values.items():
                found[f"arguments of {module}.{name}"] = _read_arguments(value)
                if inspect.isclass(value):
                    objects.setdefault(f"{module}.{name}", value)
        for name, value in objects.items():
            found |= _read_object(name, value)
    finally:
        gradsum.shutdown()
    return found


def _make_objects():
    """Return instances, since a class lacks the attributes that its constructor sets."""

    def make_pair():
        model = make_blocks()
        return model, make_sgd(model)

    model, optimizer = make_pair()
    sampler = gradsum.ElasticSampler(range(4))
    state = gradsum.State(sampler=sampler)
    batch = next(state.batches(DataLoader(range(4), 2, sampler=sampler), global_batch=2))
    cache = gradsum.FeatureCache(make_blocks())
    pipeline = gradsum.Pipeline(
        make_blocks(),
        lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        example=make_batch(0),
        loss_fn=nn.functional.mse_loss,
    )
    return {
        "gradsum.AutoFreeze": gradsum.AutoFreeze(*make_pair()),
        "gradsum.DistributedOptimizer": gradsum.DistributedOptimizer(optimizer, model=model),
        "gradsum.FeatureCache": cache,
        "gradsum.FeatureCache.stats": cache.stats,
        "gradsum.GradsumError": gradsum.GradsumError("text"),
        "gradsum.Pipeline": pipeline,
        "gradsum.Pipeline.plan": pipeline.plan,
        "gradsum.State": state,
        "gradsum.State.batches": batch,
        "gradsum.push_pull_async": gradsum.push_pull_async(torch.ones(1), name="handle"),
    }


def _is_own(value):
    return str(getattr(value, "__module__", "")).startswith("gradsum")


def _read_module(module):
    """Return the public values of a module, without those of other libraries."""
    names = getattr(module, "__all__", dir(module))
    values = {name: getattr(module, name) for name in names if not name.startswith("_")}
    return {name: value for name, value in values.items() if _is_own(value)}


def _read_object(path, value):
    """Return the attributes of a class or an instance, and the arguments of its own methods."""
    names = [name for name in dir(value) if not name.startswith("_")]
    found = {f"attributes of {path}": dict.fromkeys(names)}
    for name in names:
        method = inspect.getattr_static(value, name, None)
        if inspect.isroutine(method) and _is_own(method):
            found[f"arguments of {path}.{name}"] = _read_arguments(method)
    return found


def _read_arguments(value):
    """Return the arguments with their defaults. A class with ``**kwargs`` has those of its base."""
    found = {}
    for function in value.__mro__ if inspect.isclass(value) else [value]:
        if not callable(function) or not _is_own(function):
            break
        parameters = inspect.signature(function).parameters.values()
        for each in parameters:
            if each.name != "self" and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
                found.setdefault(each.name, _format_default(each.default))
        if not any(each.kind == each.VAR_KEYWORD for each in parameters):
            break
    return found


def _format_default(default):
    if default is None or isinstance(default, int | float | str | tuple):
        return repr(default).replace("'", '"')
    return None


def read_commands():
    """Return the commands, their flags with defaults and choices, and the exit codes."""
    _, parsers = _parsers(lambda name: True)
    found = {"commands": dict.fromkeys(parsers)}
    for command, parser in parsers.items():
        flags = found[f"flags of gradsum {command}"] = {}
        for action in parser._actions:
            default = str(action.default) if action.default and action.nargs != 0 else None
            flags |= dict.fromkeys(action.option_strings, default)
            if action.choices:
                name = " ".join([command, *action.option_strings[:1]])
                found[f"choices of gradsum {name}"] = dict.fromkeys(map(str, action.choices))
    errors = _read_module(import_module("gradsum.errors"))
    found["exit codes"] = {str(code): text for code, text in exit_codes.MEANINGS.items()}
    found["exit codes of errors"] = {
        name: exit_codes.exit_code_for(kind.__new__(kind))
        for name, kind in errors.items()
        if inspect.isclass(kind) and issubclass(kind, gradsum.GradsumError)
    }
    return found


def read_settings():
    """Return the settings with their defaults and choices, and the environment variables."""
    variables = [CONFIG_VARIABLE, NAME_VARIABLE, *(each.variable for each in options())]
    found = {
        "settings": {each.name: str(each.default) for each in options()},
        "variables": dict.fromkeys(variables),
    }
    for each in options():
        if "|" in each.kind.metavar:
            found[f"choices of {each.name}"] = dict.fromkeys(each.kind.metavar.split("|"))
    return found
