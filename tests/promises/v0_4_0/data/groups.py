"""torch's default process group for a program of ``results.run_programs``."""

from __future__ import annotations

import torch.distributed as dist

import gradsum
from tests.support.process_groups import process_group


def default_group(backend, name):
    """Return a context with a default group of all ranks. Each ``name`` can be used once."""
    store = dist.FileStore(f"store-{name}", gradsum.size())
    return process_group(backend, store, gradsum.rank(), gradsum.size())
