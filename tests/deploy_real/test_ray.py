"""gradsum.deploy.ray_service on a local Ray cluster of three nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.harness.namespaces import ISOLATED
from tests.deploy_real.ddp_reports import reports
from tests.support.processes import Processes

pytestmark = pytest.mark.deploy

ROOT = Path(__file__).parent.parent.parent
EQUAL = "equal to the single-process reference, bit for bit"


def run(way: str, folder: Path) -> tuple[str, str]:
    """The output of ray_digits.py, after the checks that are the same for all ways."""
    processes = Processes(folder)
    script = Path(__file__).with_name("ray_digits.py")
    program = f"ip link set lo up && exec {ROOT}/.venv-deploy/bin/python {script} {way}"
    # Ray takes the machine's outer address where there is one: here only loopback exists
    words = [*ISOLATED, "--kill-child", "bash", "-c", program]
    try:
        quiet = {"RAY_USAGE_STATS_ENABLED": "0", "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"}
        quiet["RAY_worker_niceness"] = "0"  # at the default of 15, a busy machine starves the job
        code, out, err = processes.spawn(words, **quiet).finish()
        assert code == 0, out + err
        assert "daemons 3\n" in out
        assert "a server is replaced\n" in out
        assert "relays 1\n" in out, "the nodes are one machine"
        assert "daemons 0\n" in out
        assert "the gradsum service is not running on Ray" in out
        assert "Ray could not schedule 4 processes with {'CPU': 1} (STRICT_SPREAD)" in out
        assert "gradsum coordinator has not started on Ray" in out
    finally:
        processes.close()
    return out, err


@pytest.mark.parametrize(
    ("way", "result"), [("tasks", "exit codes [0, 0]"), ("train", "error None")]
)
def test_the_digits_example_trains(way: str, result: str, tmp_path: Path) -> None:
    out, err = run(way, tmp_path)
    assert result in out
    assert EQUAL in out + err


def test_stock_ddp_trains_in_tasks_while_the_relay_is_replaced(tmp_path: Path) -> None:
    out, _ = run("ddp", tmp_path)
    direct, rest = out.split("relays 0 with off\n")
    first, second, _ = rest.split("relays 1 with auto\n")
    for said, relayed in ((direct, False), (first, True), (second, True)):
        assert [report["LOCAL_RANK"] for report in reports(said, 2)] == ["0", "0"]
        assert said.count(f"relayed {relayed}\n") == 2, said
