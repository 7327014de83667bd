"""All programs of two ranks, for ``results.run_programs``."""

from __future__ import annotations

from tests.promises.v0_4_0.data import guarded_steps, over_tcp, sharded, stock_torch

PROGRAMS = over_tcp.PROGRAMS | stock_torch.PROGRAMS | guarded_steps.PROGRAMS | sharded.PROGRAMS
globals().update(PROGRAMS)
