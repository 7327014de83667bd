"""Jobs of chains.py whose connections pass the proxy, for tests and benchmarks."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.chaos.proxy import ROOT, TOLD, Proxy
from tests.support import forks
from tests.support.daemons import Daemons

SLICE = 16 << 10
TENSORS, VERSIONS = 512, 98
"""Of one slice each; two such runs are 100,000 slices."""


def behind(proxy: Proxy, folder: Path, **env: str) -> Daemons:
    """Two servers whose data and control connections pass the proxy."""
    daemons = Daemons(
        folder,
        GRADSUM_SLICE_BYTES=str(SLICE),
        GRADSUM_TRANSPORT="tcp",
        PYTHONPATH=f"{ROOT}:{ROOT / 'src'}",
        **forks.WITHOUT_TORCH,
        **env,
    ).start(workers=2, servers=0, expected_servers=2)
    for _ in range(2):
        server = daemons.add_server("--advertise", TOLD)
        proxy.listen(*{port for _, port in server.ports})
    return daemons


def seconds(daemons: Daemons, versions: int) -> float:
    """How long a job takes."""
    script = str(Path(__file__).with_name("chains.py"))
    words = [sys.executable, script, str(TENSORS), str(SLICE // 4), str(versions)]
    place = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2"}
    ranks = [daemons.spawn(words, RANK=str(rank), **place) for rank in (0, 1)]
    for rank in ranks:
        assert rank.wait(600.0) == 0, rank.err
    return float(ranks[0].out)
