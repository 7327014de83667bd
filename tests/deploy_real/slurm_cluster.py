"""A Slurm cluster of four virtual nodes on this machine: cpu0 and cpu1, gpu0 and gpu1."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path

from tests.held_port import held_port

NODES = ("cpu0", "cpu1", "gpu0", "gpu1")
IDLE = ["idle"] * len(NODES)
LIMIT = 150.0
CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
SlurmUser=root
SlurmdUser=root
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
MpiDefault=none
SchedulerParameters=bf_interval=1
ReturnToService=2
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/%n.log
PartitionName=cpu Nodes=cpu[0-1] Default=YES MaxTime=10
PartitionName=gpu Nodes=gpu[0-1] MaxTime=10
"""


class SlurmCluster:
    """Runs until ``close``. folder: for its files, and for those of the jobs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._file = folder / "slurm.conf"
        self._env = {k: v for k, v in os.environ.items() if not k.startswith(("SLURM", "GRADSUM"))}
        self._env["SLURM_CONF"] = str(self._file)
        (folder / "state").mkdir()
        host = socket.gethostname()
        with ExitStack() as held:
            ports = [held.enter_context(held_port()) for _ in range(len(NODES) + 1)]
        text = CONFIGURATION.format(host=host, ports=ports, folder=folder)
        for name, port in zip(NODES, ports[1:], strict=True):
            text += f"NodeName={name} NodeHostname={host} NodeAddr=127.0.0.1 Port={port} CPUs=4\n"
        self._file.write_text(text)
        daemons = [["slurmctld", "-D"], *(["slurmd", "-D", "-N", name] for name in NODES)]
        self._daemons = [
            subprocess.Popen(
                words, env=self._env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
            for words in daemons
        ]
        try:
            self._until("idle nodes", lambda: self.run("sinfo", "-Nho", "%t").split() == IDLE)
        except BaseException:
            self._end_daemons()
            raise

    def run(self, *words: str, env: Mapping[str, str] | None = None) -> str:
        """The output of a command, stderr included."""
        done = subprocess.run(
            words,
            env=self._env | dict(env or {}),
            cwd=self.folder,
            text=True,
            timeout=LIMIT,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        return done.stdout

    def job(self, *words: str, **env: str) -> tuple[str, str]:
        """The final state of a batch job, such as COMPLETED, and its output."""
        said = self.run("sbatch", "--output=job-%j.log", *words, env=env)
        submitted = re.search(r"Submitted batch job (\d+)", said)
        assert submitted, said
        number = submitted[1]
        log = self.folder / f"job-{number}.log"
        state = ""

        def over() -> bool:
            nonlocal state
            shown = self.run("scontrol", "--oneliner", "show", "job", number)
            state = re.findall(r"JobState=(\w+)", shown)[0]
            return state not in ("PENDING", "CONFIGURING", "RUNNING", "COMPLETING")

        self._until("the end of the job", over, log)
        return state, log.read_text() if log.exists() else ""

    def _until(self, what: str, condition: Callable[[], bool], log: Path | None = None) -> None:
        end = time.monotonic() + LIMIT
        while not condition():
            if time.monotonic() > end:
                files = [log] if log else sorted(self.folder.glob("*.log"))
                said = "\n".join(f"{f.name}: {f.read_text()[-3000:]}" for f in files if f.exists())
                raise AssertionError(f"not within {LIMIT:g} s: {what}\n{said}")
            time.sleep(0.2)

    def close(self) -> None:
        """End the jobs, then the daemons: one that ends first leaves its job's processes behind."""
        self.run("scancel", "--user=root")
        self._until("no job", lambda: not self.run("squeue", "--noheader").strip())
        self._end_daemons()

    def _end_daemons(self) -> None:
        for daemon in reversed(self._daemons):
            daemon.terminate()
        for daemon in self._daemons:
            daemon.wait(LIMIT)
