"""The systemd unit for spot machines, and the recipe of docs/elastic.md, on loopback addresses."""

from __future__ import annotations

import os
import re
import shlex
import signal
import sys
from pathlib import Path
from string import Template

import pytest
import torch

import gradsum
from gradsum.deploy.cli.arguments import parse
from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import service_unit
from tests.support.polling import until
from tests.support.processes import Processes

UNIT = "gradsum-spot@.service"
PAGE = Path(__file__).parents[2] / "docs/elastic.md"
LIMIT = 240.0

# The first start trains slowly from step 5 on, so that the signal arrives before its end.
SLOW_STEP = """optimizer.step()
        import os, pathlib, time
        with open("steps", "a") as steps:
            print(state.step, file=steps)
        if state.step >= 5 and "GRADSUM_RESTART_COUNT" not in os.environ:
            pathlib.Path("training").touch()
            time.sleep(0.3)"""


def read_block(name: str) -> str:
    return PAGE.read_text().partition(f" file={name}\n")[2].partition("```")[0]


def read_variables() -> dict[str, str]:
    text = (service_unit.FOLDER / "spot.env").read_text()
    return dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))


def read_unit(variables: dict[str, str], state: Path) -> dict[str, str]:
    """Return the keys of the unit for the job "first", as systemd fills them in."""
    text = (service_unit.FOLDER / UNIT).read_text().replace("\\\n", " ")
    text = Template(text).substitute(variables).replace("%S", str(state)).replace("%i", "first")
    return dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))


def move_to_loopback(text: str, port: int) -> str:
    return text.replace("10.0.0.", "127.0.0.").replace(":7700", f":{port}")


def assert_trained(weight: torch.Tensor) -> None:
    torch.testing.assert_close(weight.cpu(), torch.ones(1, 3), atol=1e-3, rtol=0)


def test_the_units_job_survives_a_machine_and_cannot_split() -> None:
    variables = read_variables()
    unit = read_unit(variables, Path("/var/lib"))
    args = parse(unit["ExecStart"].split()[1:])
    nodes, gpus = int(variables["NODES"]), int(variables["GPUS"])
    assert len(args.failover.split(",")) == nodes
    assert nodes * gpus / 2 < args.min_workers <= (nodes - 1) * gpus
    assert unit["TimeoutStopSec"] == "infinity" and args.grace is None
    assert unit["ConditionPathExists"] == f"!{args.finished_file}"
    excused = unit["RestartForceExitStatus"].split() + unit["SuccessExitStatus"].split()
    assert "6" not in excused
    assert args.unsaved_exit_code and str(args.unsaved_exit_code) not in excused
    assert f"!= {args.unsaved_exit_code} ]" in unit["ExecStopPost"]


@pytest.mark.long
def test_the_units_job_outlives_its_first_machine(processes: Processes, tmp_path: Path) -> None:
    generate(tmp_path / "keys")
    script = tmp_path / "train.py"
    script.write_text(read_block("train.py").replace("optimizer.step()", SLOW_STEP))
    variables = read_variables()
    variables |= {
        "MACHINES": move_to_loopback(variables["MACHINES"], find_lasting_port()),
        "GPUS": "1",
        "MIN_WORKERS": "2",
        "COMMAND": f"{sys.executable} {script}",
        "GRADSUM_KEYS": str(tmp_path / "keys"),
    }
    launchers, disks = [], []
    for node in "012":
        own = variables | {"NODE": node}
        unit = read_unit(own, tmp_path / node)
        disk = Path(unit["WorkingDirectory"])
        disk.mkdir(parents=True)
        words = [sys.executable, "-m", "gradsum", *unit["ExecStart"].split()[1:]]
        launchers.append(processes.spawn(["env", "-C", str(disk), *words], **own))
        disks.append(disk)
    until((disks[0] / "training").exists, LIMIT, "the job trains")
    launchers[0].send_signal(signal.SIGTERM)

    results = [launcher.finish(LIMIT) for launcher in launchers]
    assert [result[0] for result in results] == [int(unit["SuccessExitStatus"]), 0, 0], results
    assert [(disk / "finished").exists() for disk in disks] == [False, True, True]
    assert [(disk / "model.pt").exists() for disk in disks] == [False, True, False]
    steps = [int(step) for step in (disks[1] / "steps").read_text().split()]
    assert steps == list(range(len(steps)))
    exported = torch.load(disks[1] / "model.pt", map_location="cpu")["weight"]
    assert_trained(exported)
    model = torch.nn.Linear(3, 1)
    gradsum.load_checkpoint(disks[2] / "checkpoint", model)
    assert torch.equal(model.weight, exported)


@pytest.mark.long
def test_the_pages_command_trains_the_pages_script(processes: Processes, tmp_path: Path) -> None:
    generate(tmp_path / "keys")
    (tmp_path / "train.py").write_text(read_block("train.py"))
    command = re.sub(r"10\.0\.0\.\d", r"\g<0>:7700", read_block("start.sh"))
    command = move_to_loopback(command, find_lasting_port())
    words = ["bash", "-c", f"cd {shlex.quote(str(tmp_path))} && exec {command}"]
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
    launchers = [processes.spawn(words, PATH=path) for _ in range(3)]
    results = [launcher.finish(LIMIT) for launcher in launchers]
    assert [result[0] for result in results] == [0, 0, 0], results
    assert_trained(torch.load(tmp_path / "model.pt")["weight"])
