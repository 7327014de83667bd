"""Aborts while ranks wait. These cases create their own groups, and check their own values."""

import torch

from tests.cuda.cases.common import DEVICE
from tests.support import aborts


def every_wait():
    torch.cuda.set_device(DEVICE)
    for wait in aborts.WAITS:
        aborts.check_abort(wait, DEVICE)
    return True
