"""Starts the checks that a worker's settings need whichever front end the script chooses."""

from __future__ import annotations

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from gradsum.worker.calls.client import Client
from gradsum.worker.features import conflicts
from gradsum.worker.features.components import Resource
from gradsum.worker.features.ignored_settings import (
    MANUAL_ALL_REDUCES,
    MANUAL_SUMS,
    describe_ignored,
)
from gradsum.worker.steps.nan_guard import NanGuard

_FRONT_ENDS = {
    conflicts.ALL_REDUCES,
    conflicts.DDP,
    conflicts.FSDP,
    conflicts.LOCAL_STEPS,
    conflicts.OPTIMIZER,
    conflicts.PIPELINE,
    conflicts.TORCH_DDP,
}


def start_setting_checks(client: Client) -> None:
    """Register the checks that the job's settings call for; by default none. Idempotent."""
    features, settings = client.features, client.session.settings
    if settings.nan_guard and features.find(NanGuard) is None:
        features.keep(NanGuard(client))
    if any(describe_ignored(settings, MANUAL_SUMS)) and features.find(_ManualSums) is None:
        features.keep(_ManualSums(client))


class _ManualSums(Resource):
    """Reports the ignored settings of a script that sums without a front end.

    It decides at the first optimizer step after a sum, or else at the end, since the sum of a
    metric beside a front end deserves no warning.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._is_decided = False
        self._hook = register_optimizer_step_post_hook(self._decide)

    def _decide(self, *_: object) -> None:
        if torch.compiler.is_dynamo_compiling() or self._is_decided:
            return
        features = self._client.features
        self._is_decided = not features.announced.isdisjoint(_FRONT_ENDS)
        if not self._is_decided and self._client.count_sums():
            self._is_decided = True
            has_backend = conflicts.PROCESS_GROUPS in features.announced
            features.announce(MANUAL_ALL_REDUCES if has_backend else MANUAL_SUMS)

    def close(self) -> None:
        self._decide()
        self.abort()

    def abort(self) -> None:
        self._hook.remove()
