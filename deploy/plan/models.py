"""Finds the size of the model to plan for: from its number, its name or a profile of its layers."""

from __future__ import annotations

import argparse
import json
import math
from pathlib import Path
from typing import Any, Final, NamedTuple

from gradsum.deploy.plan.quantities import MAX_PARAMETERS
from gradsum.errors import ConfigError

MODELS: Final = {"vgg16": 138_357_544, "resnet50": 25_557_032, "gpt2": 124_439_808}
"""The parameters of the models that ``--model`` names."""

MAX_PROFILE_SECONDS: Final = 60.0
"""The largest total of a profile's times that is taken for seconds. Larger ones are proportions,
such as counts of multiplications."""

_FORM: Final = 'e.g. [{"name": "fc", "tensors": [1000, 10], "forward": 0.001, "backward": 0.002}]'


class Model(NamedTuple):
    """A model's size, and the seconds of its forward and backward pass if they are known."""

    parameters: int
    seconds: float | None = None


def read_model(args: argparse.Namespace) -> Model:
    """Return the model of ``--parameters``, ``--model`` or ``--profile``."""
    if args.profile is not None:
        return read_profile(args.profile)
    if args.model is not None:
        return Model(MODELS[args.model])
    return Model(args.parameters)


def read_profile(path: Path) -> Model:
    """Add up the layers of a profile. Raise ConfigError if the file is not a valid one."""
    try:
        layers = json.loads(path.read_bytes())
    except OSError as error:
        hint = "give the path of a JSON file with --profile"
        raise ConfigError(f"cannot read {path}: {error.strerror}", hint=hint) from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is not JSON: {error}", hint=_FORM) from None
    if not isinstance(layers, list) or not layers:
        raise ConfigError(f"{path} is not a list of layers", hint=_FORM)
    parameters = 0
    seconds = 0.0
    for number, layer in enumerate(layers):
        where = f"{path}, layer {number}"
        _check_fields(layer, where)
        for count in layer["tensors"]:
            parameters += int(_read_amount(count, f"{where}: an element count"))
        for key in ("forward", "backward"):
            seconds += _read_amount(layer[key], f"{where}: {key!r}")
    if parameters == 0 or seconds == 0:
        raise ConfigError(f"{path} has no parameters or no computation", hint=_FORM)
    if parameters > MAX_PARAMETERS:
        raise ConfigError(f"{path} has more than 100T parameters", hint=_FORM)
    if seconds > MAX_PROFILE_SECONDS:
        return Model(parameters)
    return Model(parameters, seconds)


def _check_fields(layer: Any, where: str) -> None:
    if not isinstance(layer, dict):
        raise ConfigError(f"{where} is not an object", hint=_FORM)
    for key in ("tensors", "forward", "backward"):
        if key not in layer:
            raise ConfigError(f"{where} lacks the field {key!r}", hint=_FORM)
    if not isinstance(layer["tensors"], list):
        raise ConfigError(f"{where}: 'tensors' must be a list of element counts", hint=_FORM)


def _read_amount(value: Any, what: str) -> float:
    """Return a finite number that is not negative. It may be quoted."""
    try:
        number = float(value)
    except TypeError, ValueError, OverflowError:
        number = math.nan
    if isinstance(value, bool) or not math.isfinite(number):
        raise ConfigError(f"{what} must be a finite number, not {value!r:.40}", hint=_FORM)
    if number < 0:
        raise ConfigError(f"{what} is negative", hint=_FORM)
    return number
