"""The Kubernetes files: by the schemas of their APIs, and their commands as local processes."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from gradsum.proto.transport.keys import generate
from tests.e2e.daemons import Daemons
from tests.held_port import held_port

pytestmark = pytest.mark.deploy

ROOT = Path(__file__).parent.parent.parent
FILES = ROOT / "deploy" / "files" / "kubernetes"
BIN = ROOT / ".venv-deploy" / "bin"
SCHEMA = Path(__file__).with_name("kubeflow_schema.py")
JOBS = ("jobset.yaml", "trainjob-runtime.yaml", "trainjob.yaml")
TRAIN = """
import torch, gradsum
gradsum.init()
total = gradsum.push_pull(torch.arange(5.0) * (gradsum.rank() + 1), average=False, name="t")
print("sum", total.tolist(), "of", gradsum.size())
gradsum.shutdown()
"""


def said(*words: str | Path) -> str:
    done = subprocess.run(
        [str(word) for word in words],
        text=True,
        timeout=100.0,
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def test_the_service_is_valid() -> None:
    text = said(BIN / "kubernetes-validate", "--strict", FILES / "service.yaml")
    assert text.count(" passed for resource ") == 5


def test_kustomize_builds_the_service(tmp_path: Path) -> None:
    if shutil.which("kubectl") is None:
        pytest.skip("no kubectl")
    built = tmp_path / "built.yaml"
    built.write_text(said("kubectl", "kustomize", FILES))
    text = said(BIN / "kubernetes-validate", "--strict", built)
    assert text.count(" passed for resource ") == 5


def test_jobs_are_valid() -> None:
    files = [FILES / name for name in JOBS]
    assert said(BIN / "python", SCHEMA, *files).split() == [
        "JobSet",
        "ClusterTrainingRuntime",
        "TrainJob",
    ]


def test_the_check_finds_a_misspelt_field(tmp_path: Path) -> None:
    bad = tmp_path / "bad.yaml"
    bad.write_text((FILES / "jobset.yaml").read_text().replace("maxRestarts", "maxRestart"))
    assert said(BIN / "python", SCHEMA, bad) == "JobSet JobSet.spec.failurePolicy.maxRestart\n"


def containers(file: str) -> Iterator[dict[str, Any]]:
    """All containers of a file, each with its pod's volumes."""

    def look(part: Any) -> Iterator[dict[str, Any]]:
        if isinstance(part, dict) and "containers" in part:
            for container in part["containers"]:
                yield container | {"volumes": part["volumes"]}
        elif isinstance(part, dict | list):
            for inner in part.values() if isinstance(part, dict) else part:
                yield from look(inner)

    for document in yaml.safe_load_all((FILES / file).read_text()):
        yield from look(document)


@pytest.mark.parametrize("file", ["service.yaml", "jobset.yaml", "trainjob-runtime.yaml"])
def test_each_pod_gets_the_keys_that_it_needs_and_no_others_secret(file: str) -> None:
    found = [each for each in containers(file) if each["name"] in ("coordinator", "server")]
    assert len(found) == 2
    for container in containers(file):
        (secret,) = [v["secret"] for v in container["volumes"] if "secret" in v]
        role = {"node": "worker"}.get(container["name"], container["name"])
        assert secret["defaultMode"] == 0o440
        assert [i["path"] for i in secret["items"] if ".secret" in i["path"]] == [f"{role}.secret"]


class Pods:
    """Runs containers of the manifests as processes here."""

    def __init__(self, daemons: Daemons, port: int) -> None:
        self._daemons = daemons
        self._folder = daemons.folder
        self._port = port
        generate(self._folder / "all")

    def start(self, container: dict[str, Any], index: int = 0, **more: str) -> Any:
        """Start a container; index: of its pod. more: what the platform sets."""
        place = self._folder / f"{container['name']}-{index}"
        (place / "state").mkdir(parents=True)
        for volume in container["volumes"]:
            for item in volume.get("secret", {}).get("items", []):
                file = place / "keys" / item["path"]
                file.parent.mkdir(parents=True, exist_ok=True)
                public = "allowed/" if item["key"].endswith(".public") else ""
                file.write_text((self._folder / "all" / f"{public}{item['key']}").read_text())
                file.chmod(0o600)
        env = {"JOB_COMPLETION_INDEX": str(index), **more}
        for each in container["env"]:
            env[each["name"]] = self._here(each.get("value", "127.0.0.1"), place, env)
        words = [*container.get("command", ["gradsum"]), *container.get("args", [])]
        assert words[0] == "gradsum"
        words = [self._here(word, place, env) for word in words[1:]]
        return self._daemons.gradsum(container["name"], *words, **env)

    def _here(self, text: str, place: Path, env: dict[str, str]) -> str:
        text = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)
        text = re.sub(r"^[^=]*-coordinator[\w.-]*:7700$", f"127.0.0.1:{self._port}", text)
        text = re.sub(r"(^|=)/tmp/", r"\1/state/", text)
        text = re.sub(r"(^|=)/(keys|state)\b", rf"\g<1>{place}/\2", text)
        return text.replace(":7700", f":{self._port}").replace("=4", "=2")


@pytest.mark.parametrize("file", ["service.yaml", "jobset.yaml", "trainjob-runtime.yaml"])
def test_the_commands_of_a_job_train_together(file: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(TRAIN)
    daemons = Daemons(tmp_path)
    coordinator, server, *rest = containers(file)
    worker = rest[0] if rest else list(containers("jobset.yaml"))[-1]
    if file == "trainjob-runtime.yaml":
        job = yaml.safe_load((FILES / "trainjob.yaml").read_text())
        worker["command"] = job["spec"]["trainer"]["command"]
    try:
        with held_port() as port:
            pods = Pods(daemons, port)
            pods.start(coordinator)
            for index in range(2):
                pods.start(server, index)
            sizes = {"PET_NNODES": "2"} if file == "trainjob-runtime.yaml" else {}
            ranks = [
                pods.start(worker, index, **sizes, **{"PET_NODE_RANK": str(index)} if sizes else {})
                for index in range(2)
            ]
            for rank in ranks:
                assert rank.wait(150.0) == 0, rank.err
                assert "sum [0.0, 3.0, 6.0, 9.0, 12.0] of 2" in rank.out
    finally:
        daemons.close()
