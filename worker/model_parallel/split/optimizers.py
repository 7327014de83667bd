"""Checks that an optimizer's update does not depend on how a model is split.

Optimizers are recognized by their class names, which many libraries share.
"""

from __future__ import annotations

import functools
import logging
import re
from typing import Final

from torch import Tensor

from gradsum.errors import UsageError
from gradsum.strict import warn_of_result
from gradsum.worker.tensors.holders import find_holders

log = logging.getLogger("gradsum.worker")

_ELEMENTWISE: Final = (
    "SGDW?|ASGD|[NR]?AdamW?|SparseAdam|Adamax|Adagrad|Adadelta|RMSprop|Rprop|Lion|AdEMAMix"
)
_PER_TENSOR: Final = (
    "Adafactor|AdafactorBigVision|LAMB|LARS|LARC|NovoGrad|AdamP|SGDP|Shampoo|SOAP|SM3|CAME"
    "|StableAdamW"
)
_PER_MODEL: Final = r"LBFGS|Prodigy|DAdapt\w+|DoG|SAM|FusedLAMB|FusedMixedPrecisionLamb"
_HINT: Final = "use an elementwise optimizer, such as AdamW or SGD, for the split parameters"


def check_optimizer(cls: type, parameters: list[Tensor], world_size: int) -> None:
    """Refuse an optimizer class whose statistics would span ranks, and warn of an unknown one."""
    if _has_name(cls, _ELEMENTWISE):
        return
    for parameter, holders in zip(parameters, find_holders(parameters), strict=True):
        if holders is None or len(holders.ranks) >= world_size:
            continue
        refused = f"{_PER_MODEL}|{_PER_TENSOR}" if holders.rows else _PER_MODEL
        if holders.rows and parameter.dim() == 2:  # a slice of one matrix, such as a lora_A
            refused += "|Muon"
        if parameter.requires_grad and any(_has_name(base, refused) for base in cls.__mro__):
            raise UsageError(
                f"{cls.__name__} computes statistics over whole tensors or models, but "
                f"{holders.label!r} is only one rank's part of a split model",
                tensor=holders.name,
                hint=_HINT,
            )
        if holders.rows or not _has_name(cls, "Muon"):  # a stage holds whole matrices
            _warn_once(cls.__name__)


def _has_name(cls: type, names: str) -> bool:
    pattern = rf"(Fused|Paged|Nv)?({names})(\d+bit|ScheduleFree)?"
    return re.fullmatch(pattern, cls.__name__, re.IGNORECASE) is not None


@functools.cache
def _warn_once(name: str) -> None:
    warn_of_result(
        log,
        "%s is not known to be elementwise, and sees only this rank's part of a split model. If it "
        "computes statistics across parameters or stacked experts, they are wrong: %s",
        name,
        _HINT,
    )
