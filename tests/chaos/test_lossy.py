"""Links that lose a tenth of all messages: everything is summed right, and not much later."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.chaos.faults import Fault, Rule
from tests.chaos.proxy import ROOT, TOLD, Proxy
from tests.e2e.daemons import Daemons

SLICE = 16 << 10
TENSORS, VERSIONS = 512, 98
"""Of one slice each; two such runs are 100,000 slices."""


def behind(proxy: Proxy, folder: Path) -> Daemons:
    """Two servers whose data and control connections pass the proxy."""
    daemons = Daemons(
        folder,
        GRADSUM_SLICE_BYTES=str(SLICE),
        GRADSUM_TRANSPORT="tcp",
        PYTHONPATH=f"{ROOT}:{ROOT / 'src'}",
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
    ranks = [daemons.spawn(f"rank{rank}", words, RANK=str(rank), **place) for rank in (0, 1)]
    for rank in ranks:
        assert rank.wait(600.0) == 0, rank.err
    return float(ranks[0].out)


@pytest.mark.long
@pytest.mark.timeout(1300)
def test_a_hundred_thousand_slices_of_which_a_tenth_is_lost_each_time(tmp_path: Path) -> None:
    proxy = Proxy(3)
    daemons = behind(proxy, tmp_path)
    try:
        bad = Fault(repeat=0.1, late=0.2, by=0.02)
        proxy.rules(Rule(bad))
        without = seconds(daemons, VERSIONS)
        proxy.rules(Rule(bad._replace(drop=0.1)))
        with_drops = seconds(daemons, VERSIONS)
        print(f"{without:.1f} s, {with_drops:.1f} s with drops: {without / with_drops:.0%}")
        assert proxy.counts()["lost"] > 10_000
        assert without / with_drops > 0.6
    finally:
        daemons.close()
        proxy.close()
