"""Training through the loss of servers: the same bits as without it."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.daemons import QUICK, START, Daemons, running
from tests.support.polling import until

pytestmark = [pytest.mark.long]

ROOT = Path(__file__).parents[2]
STEPS = 300


def train(daemons: Daemons, victims: int) -> list[dict[str, Any]]:
    """Three ranks train; meanwhile so many servers are killed, and others come."""
    coordinator = daemons.coordinator
    assert coordinator is not None
    start = len(coordinator.err)  # what precedes is the log of an earlier job
    script = str(Path(__file__).with_name("elastic_worker.py"))
    ranks = [
        daemons.spawn(
            [sys.executable, script, str(STEPS), "-1", "none", "0"],
            GRADSUM_COORDINATOR=daemons.address,
            RANK=str(rank),
            WORLD_SIZE="3",
            PYTHONPATH=os.pathsep.join(map(str, (ROOT, ROOT / "src"))),
        )
        for rank in range(3)
    ]
    until(lambda: coordinator.err[start:].count("is active") > 1, 2 * START, "gradients are packed")
    for victim in [daemons.servers.pop(0) for _ in range(victims)]:
        assert all(rank.running for rank in ranks)
        os.kill(victim.pid, signal.SIGKILL)
        daemons.add_server()
    assert [rank.wait(60.0) for rank in ranks] == [0, 0, 0], ranks[0].err
    training = coordinator.err[start:].partition("is active")[2].partition("leaves: shutdown")[0]
    assert training.count("ended: its connection closed") == victims, "killed during training"
    return [json.loads(rank.out.splitlines()[-1]) for rank in ranks]


@pytest.mark.parametrize("compression", ["none", "onebit+ef"])
def test_e4_training_with_killed_servers_equals_an_undisturbed_run(
    tmp_path: Path, compression: str
) -> None:
    env = {**QUICK, "GRADSUM_DETERMINISTIC": "1", "GRADSUM_COMPRESSION": compression}
    with running(tmp_path, workers=3, servers=2, env=env) as daemons:
        calm = train(daemons, victims=0)
        wild = train(daemons, victims=2)
    assert {each["steps"] for each in calm + wild} == {STEPS}
    assert len({each["digest"] for each in calm + wild}) == 1
    assert max(each["longest"] for each in wild) < 3.0
