"""Splits the copy in torch's ``AveragedModel`` like the model that it averages.

A copy that was made before ``shard`` has all experts. torch pairs parameters by position and
broadcasts their shapes, so it could average all of them toward one rank's expert. A copy that was
made before ``Pipeline`` has the weights of all stages, but only this stage's are averaged.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable
from typing import Any

from torch.nn import Module

from gradsum.worker.elastic.checkpoint.state_dict import unwrap_model
from gradsum.worker.model_parallel.split.guards import is_split
from gradsum.worker.steps.wrapping import detect_pipelined
from gradsum.worker.tensors.foreign import discard_values, is_foreign


def update_average(update: Callable[..., None], average: Any, model: Module) -> None:
    """Run ``AveragedModel.update_parameters``, after splitting its copy if necessary."""
    source, target = unwrap_model(model), unwrap_model(average.module)
    if detect_pipelined(source.parameters()):
        _discard_other_stages(target, source)
    elif is_split(source) and not is_split(target):
        split = copy.deepcopy(source).to(next(target.parameters()).device)
        for name, parameter in split.named_parameters():
            former = target.get_parameter(name)
            parameter.data = parameter.data.to(former.dtype)
            parameter.requires_grad_(former.requires_grad)
        split.train(target.training).load_state_dict(target.state_dict(), strict=False)
        vars(target).update(vars(split))
    update(average, model)


def _discard_other_stages(target: Module, source: Module) -> None:
    parameters = zip(target.parameters(), source.parameters(), strict=False)
    buffers = zip(target.buffers(), source.buffers(), strict=False)
    for mean, tensor in itertools.chain(parameters, buffers):
        if is_foreign(tensor) and not is_foreign(mean):
            discard_values(mean, tensor.origin)
