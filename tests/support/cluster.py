"""The harness for jobs of real launchers on several machines, with keys."""

import signal
import sys
import tempfile
from contextlib import ExitStack

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import ROOT
from tests.support.machines import emulate_machines
from tests.support.polling import until
from tests.support.processes import Processes

LAUNCHERS = {
    "torchrun": "torch.distributed.run",
    "gradsum": "gradsum run --keys keys",
    "keyless": "gradsum run --insecure",
    "launch": "gradsum launch --keys keys --serve --coordinator {coordinator}",
}
LIMIT = 900.0
"""Seconds for a job on a busy machine."""


class Cluster:
    """A context manager for machines and their launchers. No process may be left at its end.

    Args:
        folder: The working directory of all processes, which also has their logs and ``keys``.
        nodes: The number of machines.
        emulated: Whether each machine has its own network. Otherwise all are on loopback.
        mbit: The rate at which an emulated machine sends, or 0 for no limit.
        variables: For all processes, such as ``forks.WITH_TRAINER``.
    """

    def __init__(self, folder, nodes=2, *, emulated=False, mbit=0, variables=None):
        self.folder = folder
        self.nodes = nodes
        self.machines = []
        self.launchers = []
        folder.mkdir(parents=True, exist_ok=True)
        generate(folder / "keys")
        with ExitStack() as stack:
            self.temporary = stack.enter_context(
                tempfile.TemporaryDirectory()
            )  # short, for sockets
            usual = {"TMPDIR": self.temporary, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
            if emulated:
                self.machines = stack.enter_context(emulate_machines(folder, nodes, mbit))
            else:
                usual["GLOO_SOCKET_IFNAME"] = "lo"
            self.processes = Processes(folder, **usual | (variables or {}))
            self.processes.logs_to_files = True
            self._stack = stack.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self._stack:
            for launcher in self.launchers:
                launcher.stop(45.0)  # torchrun kills its ranks after 30 s
            self.processes.close()

    @property
    def logs(self):
        """The output of each launcher and its ranks."""
        return [launcher.out + launcher.err for launcher in self.launchers]

    @property
    def log(self):
        return "".join(self.logs)

    @property
    def tail(self):
        return "".join(f"\n--- {self.folder}, {each.name}\n{each.tail}" for each in self.launchers)

    @property
    def exit_codes(self):
        """The exit code of each launcher, or None while it runs."""
        return [launcher.poll() for launcher in self.launchers]

    def launch(self, node, words, folder=None, **variables):
        """Start ``python -m`` with these words on a machine, and return the process."""
        command = [sys.executable, "-m", *words]
        if self.machines:
            command = self.machines[node].command(command, folder or self.folder)
        elif folder:
            command = ["env", f"--chdir={folder}", *command]
        self.launchers.append(self.processes.spawn(command, name=f"host{node}", **variables))
        return self.launchers[-1]

    def launch_all(self, launcher, script, *, ranks=1, flags=""):
        """Start one of LAUNCHERS on each machine, for ``ranks`` processes of a script's words."""
        head = self.machines[0].address if self.machines else "127.0.0.1"
        command = LAUNCHERS[launcher].format(coordinator=f"{head}:{find_lasting_port()}")
        command += f" {flags} --master-addr {head} --nnodes {self.nodes} --nproc-per-node {ranks}"
        if not self.machines:
            command += f" --master-port {find_lasting_port()}"
        for node in range(self.nodes):
            self.launch(node, [*command.split(), f"--node-rank={node}", *script])

    def wait(self, limit=LIMIT):
        """Wait until all launchers have exited, and return their exit codes."""
        until(lambda: None not in self.exit_codes, limit, lambda: f"the job ends{self.tail}")
        return self.exit_codes

    def lose(self, node):
        """Cut an emulated machine's link, and kill its processes before they can react."""
        machine = self.machines[node]
        machine.disconnect()
        machine.signal_processes(signal.SIGSTOP)
        until(lambda: not machine.signal_processes(signal.SIGKILL), LIMIT, "its processes end")
