"""The releases of optional libraries that features need, and the newest tested ones."""

from __future__ import annotations

import functools
import logging
import re
import sys
from typing import Final

from gradsum.errors import UsageError

_LOG = logging.getLogger("gradsum.worker")

TESTED: Final = {"transformers": "5.27.1"}  # as in constraints.txt
TESTED_TORCH: Final = "2.16"  # with its patch releases; NEWEST in the Makefile
MINIMUMS: Final = {  # the manual shows this table
    "moe.shard": {"transformers": "5.0.0"},
    "load_pretrained": {"transformers": "5.0.0"},
    "LoRA on sharded experts": {"transformers": "5.0.0", "peft": "0.18.0"},
    "huggingface.elastic": {"transformers": "5.6.0"},
}


def is_older(library: str, version: str) -> bool:
    """Return whether a release of ``library`` before ``version`` has been imported."""
    installed = _parse(getattr(sys.modules.get(library), "__version__", ""))
    return bool(installed) and installed < _parse(version)


def require_version(feature: str, library: str) -> None:
    """Raise UsageError if the imported ``library`` is too old for a feature of ``MINIMUMS``."""
    if is_older(library, minimum := MINIMUMS[feature][library]):
        raise UsageError(
            f"{feature} needs {library} {minimum} or newer, "
            f"but this is {sys.modules[library].__version__}",
            hint=f"pip install '{library}>={minimum}'",
        )


def warn_if_untested(feature: str, library: str) -> None:
    """Warn once if the imported ``library`` is newer than the release in ``TESTED``."""
    installed = getattr(sys.modules.get(library), "__version__", "")
    if _parse(installed) > _parse(TESTED[library]):
        _warn_of_release(feature, library, installed)


def warn_if_torch_is_untested() -> None:
    """Warn if the imported torch is of a later series than ``TESTED_TORCH``."""
    installed = getattr(sys.modules.get("torch"), "__version__", "")
    if _parse(installed)[:2] > _parse(TESTED_TORCH):
        _LOG.warning(
            "torch %s is newer than %s, the last release with which gradsum was tested: check "
            "this job's results once with gradsum run --verify",
            *(installed, TESTED_TORCH),
        )


@functools.cache
def _warn_of_release(feature: str, library: str, installed: str) -> None:
    _LOG.warning(
        "%s %s is newer than %s, with which %s was tested: compare a short run with one without "
        "gradsum, or pip install '%s<=%s'",
        *(library, installed, TESTED[library], feature, library, TESTED[library]),
    )


def _parse(version: str) -> tuple[int, ...]:
    """Return the numbers of a release. A prerelease counts as that release."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))
