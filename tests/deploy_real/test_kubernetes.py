"""The Kubernetes files: by the schemas of their APIs, and their commands in namespaces."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from gradsum.proto.transport.keys import generate
from tests.deploy_real.ddp_reports import STOCK_DDP, reports
from tests.deploy_real.machines import Machines
from tests.support.daemons import START, Daemons
from tests.support.polling import until
from tests.support.processes import Process

pytestmark = pytest.mark.deploy

ROOT = Path(__file__).parent.parent.parent
FILES = ROOT / "deploy" / "files" / "kubernetes"
BIN = ROOT / ".venv-deploy" / "bin"
SCHEMA = Path(__file__).with_name("kubeflow_schema.py")
JOBS = ("jobset.yaml", "trainjob-runtime.yaml", "trainjob.yaml")
SMALLER = {
    "--servers=4": "--servers=2",
    "--nnodes=4": "--nnodes=2",
    "train.py": str(STOCK_DDP),
}
SMALLER["lost_node.py"] = str(Path(__file__).with_name("lost_node.py"))
LABELS = ("jobset.sigs.k8s.io/jobset-name", "batch.kubernetes.io/job-name")
HOSTS = {
    "service.yaml": ("gradsum-coordinator", "train-0.train"),
    "jobset.yaml": ("train-coordinator-0-0.train", "train-worker-0-0.train"),
    "trainjob-runtime.yaml": ("train-coordinator-0-0.train", "train-node-0-0.train"),
}
"""The names that the cluster's DNS has for the coordinator and for the first worker pod."""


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


def test_the_job_of_the_service_is_valid() -> None:
    text = said(BIN / "kubernetes-validate", "--strict", FILES / "job.yaml")
    assert text.count(" passed for resource ") == 2
    service, job = yaml.safe_load_all((FILES / "job.yaml").read_text())
    name = job["metadata"]["name"]
    assert service["spec"]["selector"] == {"batch.kubernetes.io/job-name": name}
    assert service["metadata"]["name"] == job["spec"]["template"]["spec"]["subdomain"] == name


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


def roles(file: str) -> list[dict[str, Any]]:
    """The containers of the coordinator, a server and a worker."""
    found = [*containers(file), *(containers("job.yaml") if file == "service.yaml" else ())]
    if file == "trainjob-runtime.yaml":
        job = yaml.safe_load((FILES / "trainjob.yaml").read_text())
        found[-1]["command"] = job["spec"]["trainer"]["command"]
    assert [each["name"] for each in found[:-1]] == ["coordinator", "server"]
    return found


def mounted(container: dict[str, Any], path: str) -> dict[str, Any]:
    """The volume at a path."""
    (mount,) = [m for m in container["volumeMounts"] if m["mountPath"] == path]
    assert "subPath" not in mount, "Kubernetes never updates such a mount"
    (volume,) = [v for v in container["volumes"] if v["name"] == mount["name"]]
    return dict(volume)


@pytest.mark.parametrize("file", HOSTS)
def test_each_pod_gets_the_keys_that_it_needs_and_no_others_secret(file: str) -> None:
    for container in roles(file):
        (secret,) = [v["secret"] for v in container["volumes"] if "secret" in v]
        role = {"node": "worker"}.get(container["name"], container["name"])
        assert secret["defaultMode"] == 0o440
        assert secret["items"] == [{"key": f"{role}.secret", "path": f"{role}.secret"}]
        assert mounted(container, "/keys/allowed")["configMap"] == {"name": "gradsum-allowed"}


@pytest.mark.parametrize("file", HOSTS)
def test_pods_request_gpus_cores_and_shared_memory(file: str) -> None:
    _, server, worker = roles(file)
    gpus = int(worker["resources"]["limits"]["nvidia.com/gpu"])
    assert f"--nproc-per-node={gpus}" in worker["command"]
    assert int(worker["resources"]["requests"]["cpu"]) >= gpus + 2  # two for the relay
    assert int(server["resources"]["requests"]["cpu"]) >= 2
    assert mounted(worker, "/dev/shm")["emptyDir"]["medium"] == "Memory"


def project(files: dict[str, str], folder: Path) -> None:
    """Write or update a volume as the kubelet does: files are links through the link ..data."""
    version = folder / f"..{uuid.uuid4().hex}"
    version.mkdir(parents=True)
    for name, text in files.items():
        (version / name).write_text(text)
        (version / name).chmod(0o440)
    (folder / "..data_tmp").symlink_to(version.name)
    (folder / "..data_tmp").replace(folder / "..data")
    present = {path.name for path in folder.iterdir() if not path.name.startswith("..")}
    for name in files.keys() - present:
        (folder / name).symlink_to(f"..data/{name}")
    for name in present - files.keys():
        (folder / name).unlink()


class Pods:
    """Runs containers of the manifests, each with its own network namespace and host name."""

    def __init__(self, folder: Path, file: str, network: str) -> None:
        self.keys = folder / "all"
        self.daemons = Daemons(folder)
        self.machines = Machines(folder, "eth0")
        self._folder = folder
        self._network = network
        self.hosts = dict(zip(HOSTS[file], (f"{network}1", f"{network}4"), strict=True))
        self._places: list[Path] = []
        generate(self.keys)

    def start(self, container: dict[str, Any], index: int = 0, **more: str) -> Process:
        """Start a container; index: of its pod. more: what the platform sets."""
        name = f"{container['name']}-{index}"
        place = self._folder / name
        (place / "state").mkdir(parents=True)
        self._places.append(place)
        address = f"{self._network}{len(self._places)}"
        self.machines.add(name, {"eth0": address}, self.hosts | {name: address})
        items = mounted(container, "/keys")["secret"]["items"]
        project({i["path"]: (self.keys / i["key"]).read_text() for i in items}, place / "keys")
        self.update_allowed()
        fields = {f"metadata.labels['{label}']": "train" for label in LABELS}
        fields["status.podIP"] = address
        env = {"JOB_COMPLETION_INDEX": str(index), **more}
        for each in container["env"]:
            value = each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            env[each["name"]] = self._here(value, place, env)
        words = [*container.get("command", ["gradsum"]), *container.get("args", [])]
        assert words[0] == "gradsum"
        words = [sys.executable, "-m", *(self._here(word, place, env) for word in words)]
        process = self.daemons.spawn([*self.machines.on(name), *words], name=name, **env)
        if "readinessProbe" in container:
            file = Path(self._here(container["readinessProbe"]["exec"]["command"][-1], place, env))
            until(lambda: file.exists() or not process.running, START, f"{name} is ready")
            assert process.running, process.err
        return process

    def update_allowed(self) -> None:
        """Replace the ConfigMap of the public keys in all pods."""
        files = {path.name: path.read_text() for path in (self.keys / "allowed").iterdir()}
        for place in self._places:
            project(files, place / "keys" / "allowed")

    def _here(self, text: str, place: Path, env: dict[str, str]) -> str:
        text = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)
        text = re.sub(r"(^|=)/tmp/", r"\1/state/", text)
        text = re.sub(r"(^|=)/(keys|state)\b", rf"\g<1>{place}/\2", text)
        return SMALLER.get(text, text)

    def close(self) -> None:
        self.daemons.close()
        self.machines.close()


@pytest.mark.parametrize(
    ("file", "network"),
    [
        ("service.yaml", "fd77::"),
        ("jobset.yaml", "fd77::"),
        ("jobset.yaml", "10.77.0."),
        ("trainjob-runtime.yaml", "fd77::"),
    ],
)
def test_stock_ddp_trains_with_the_commands(file: str, network: str, tmp_path: Path) -> None:
    coordinator, server, worker = roles(file)
    with closing(Pods(tmp_path, file, network)) as pods:
        pods.start(coordinator)
        for index in range(2):
            pods.start(server, index)
        launchers = []
        for index in range(2):
            pet = {"PET_NNODES": "2", "PET_NODE_RANK": str(index), "PET_MASTER_PORT": "29500"}
            pet["PET_MASTER_ADDR"] = HOSTS[file][1]
            launchers.append(pods.start(worker, index, **pet if worker["name"] == "node" else {}))
        for launcher in launchers:
            assert launcher.wait(200.0) == 0, launcher.err
    for report in reports("".join(launcher.out for launcher in launchers), 4):
        assert (report["MASTER_ADDR"], report["local"]) == (HOSTS[file][1], "relay")


def test_a_running_pod_sees_added_and_revoked_keys(tmp_path: Path) -> None:
    with closing(Pods(tmp_path, "service.yaml", "10.77.0.")) as pods:
        coordinator = pods.start(roles("service.yaml")[0])
        ann = tmp_path / "ann"
        generate(ann, ["admin"])
        shutil.copy(pods.keys / "allowed" / "coordinator.public", ann / "allowed")

        def accepted() -> bool:
            words = ["status", "--coordinator=gradsum-coordinator:7700", f"--keys={ann}"]
            here = [*pods.machines.on("coordinator-0"), sys.executable, "-m", "gradsum"]
            return pods.daemons.spawn([*here, *words]).wait(START) == 0

        public = pods.keys / "allowed" / "admin-ann.public"
        shutil.copy(ann / "allowed" / "admin.public", public)
        pods.update_allowed()
        assert accepted()
        public.unlink()
        pods.update_allowed()
        assert not accepted()
        assert "with unknown key" in coordinator.err


def test_the_job_for_eight_gpus_is_valid() -> None:
    text = said(BIN / "kubernetes-validate", "--strict", FILES / "eight-gpus.yaml")
    assert text.count(" passed for resource ") == 2


def test_the_job_for_eight_gpus_trains_without_a_service(tmp_path: Path) -> None:
    (worker,) = containers("eight-gpus.yaml")
    worker["command"][worker["command"].index("--nproc-per-node=8")] = "--nproc-per-node=2"
    with closing(Pods(tmp_path, "service.yaml", "10.77.0.")) as pods:
        pods.hosts = {"train-0.train": "10.77.0.1"}
        launchers = [pods.start(worker, index) for index in range(2)]
        for launcher in launchers:
            assert launcher.wait(200.0) == 0, launcher.err
    for report in reports("".join(launcher.out for launcher in launchers), 4):
        assert report["MASTER_ADDR"] == "train-0.train"
        assert report["GRADSUM_COORDINATOR"] == "10.77.0.1:7700"


def test_the_elastic_job_is_valid() -> None:
    text = said(BIN / "kubernetes-validate", "--strict", FILES / "elastic-job.yaml")
    assert text.count(" passed for resource ") == 2


@pytest.mark.parametrize(("lost", "spare"), [("rank", 0), ("pod", 0), ("pod", 4)])
def test_the_elastic_job_outlives_its_first_workers(lost: str, spare: int, tmp_path: Path) -> None:
    coordinator, server, _ = roles("service.yaml")
    (worker,) = containers("elastic-job.yaml")
    worker["command"][worker["command"].index("--") + 1 :] = ["python", "lost_node.py", lost]
    with closing(Pods(tmp_path, "service.yaml", "10.77.0.")) as pods:
        pods.start(coordinator)
        for index in range(2):
            pods.start(server, index)
        launchers = [pods.start(worker, index) for index in range(2)]
        if lost == "pod":
            assert launchers[0].wait(200.0) == -signal.SIGKILL, launchers[0].err
            launchers[0] = pods.start(worker | {"name": "replacement"}, spare)
        for launcher in launchers:
            assert launcher.wait(200.0) == 0, launcher.err
            assert launcher.out.count("sizes [4, 2, 4]") == 2
