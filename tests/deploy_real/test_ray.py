"""gradsum.deploy.ray_service on a local Ray cluster of three nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.deploy.processes import Processes

pytestmark = pytest.mark.deploy

ROOT = Path(__file__).parent.parent.parent
EQUAL = "equal to the single-process reference, bit for bit"


@pytest.mark.parametrize(
    ("way", "result"), [("tasks", "exit codes [0, 0]"), ("train", "error None")]
)
def test_the_digits_example_trains(way: str, result: str, tmp_path: Path) -> None:
    processes = Processes(tmp_path)
    script = Path(__file__).with_name("ray_digits.py")
    program = f"ip link set lo up && exec {ROOT}/.venv-deploy/bin/python {script} {way}"
    # Ray takes the machine's outer address where there is one: here only loopback exists
    words = ["unshare", "--net", "--kill-child", "bash", "-c", program]
    try:
        quiet = {"RAY_USAGE_STATS_ENABLED": "0", "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"}
        code, out, err = processes.end(processes.spawn(words, **quiet))
        assert code == 0, out + err
        assert result in out
        assert EQUAL in out + err
        assert "daemons 3\n" in out
        assert "a server is replaced\n" in out
        assert "daemons 0\n" in out
        assert "Ray could not schedule 4 processes with {'CPU': 1} (STRICT_SPREAD)" in out
        assert "gradsum coordinator has not started on Ray" in out
    finally:
        processes.close()
