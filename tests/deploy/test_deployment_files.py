"""``gradsum files``, and that the wheel has them all."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from gradsum.deploy.cli.entry_point import main
from gradsum.deploy.files.run import FOLDERS
from gradsum.deploy.service.daemons import count_servers
from gradsum.scheduler.plan.placement import compare_with_ring
from gradsum.settings.table import Settings

ROOT = Path(__file__).parent.parent.parent


def test_a_folder_is_copied_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["files", "slurm"]) == 0
    assert capsys.readouterr().out == "slurm/gradsum.sbatch\n"
    original = (ROOT / "deploy/files/slurm/gradsum.sbatch").read_text()
    assert (tmp_path / "slurm/gradsum.sbatch").read_text() == original
    assert main(["files", "slurm"]) == 2
    assert f"{tmp_path / 'slurm'} exists" in capsys.readouterr().err
    assert main(["files", "nomad"]) == 2
    said = capsys.readouterr().err
    assert "no deployment files for 'nomad'" in said
    assert "container, grafana, kubernetes, slurm, systemd" in said


def test_no_pod_is_killed_before_its_workers_have_saved() -> None:
    files = (ROOT / "deploy/files/kubernetes").glob("*.yaml")
    texts = [text for file in files if "restartPolicy: Never" in (text := file.read_text())]
    assert len(texts) == 5
    for text in texts:
        (seconds,) = re.findall(
            r"restartPolicy: Never\s+terminationGracePeriodSeconds: (\d+)", text
        )
        assert int(seconds) > Settings().stall_timeout and "--grace" not in text


def test_the_wheel_has_every_file() -> None:
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    packed = {
        f
        for p in tools["package-data"]["gradsum.deploy.files"]
        for f in (ROOT / "deploy/files").glob(p)
    }
    folders = [folder for folder in (ROOT / "deploy/files").iterdir() if folder.name in FOLDERS]
    assert len(folders) == len(FOLDERS)
    assert packed == {file for folder in folders for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize("name", ["service", "jobset", "trainjob-runtime"])
def test_four_worker_pods_are_not_slower_than_a_ring(name: str) -> None:
    text = (ROOT / f"deploy/files/kubernetes/{name}.yaml").read_text()
    (count,) = re.findall(r"(?:--servers=|gradsum-server\s+replicas: )(\d+)", text)
    assert compare_with_ring("abcd", [f"cpu{i}" for i in range(int(count))]) >= 1


def test_a_pod_of_eight_gpus_has_room_for_eight_servers_and_8b_parameters() -> None:
    text = (ROOT / "deploy/files/kubernetes/eight-gpus.yaml").read_text()
    ((cores, gibibytes),) = re.findall(r'requests: \{cpu: "(\d+)", memory: (\d+)Gi\}', text)
    assert 'nvidia.com/gpu: "8"' in text and "- --nproc-per-node=8" in text
    assert count_servers(int(cores) - 8) == count_servers(1000) == 8
    parameters, pods = 8e9, 4
    needed = 8 * Settings().staging_bytes + 8 * parameters / pods
    loaded = 8 * 2 * parameters  # each rank's script may load the model on the host
    assert int(gibibytes) << 30 >= needed + loaded
