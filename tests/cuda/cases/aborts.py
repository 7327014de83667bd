"""Aborts while ranks wait. These cases create their own groups, and check their own values."""

import torch

from tests.cuda.cases.common import DEVICE, needs_torch
from tests.support import aborts


@needs_torch("2.7")
def every_wait():
    torch.cuda.set_device(DEVICE)
    for wait in aborts.WAITS:
        aborts.check_abort(wait, DEVICE)
    return True
