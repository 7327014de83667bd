"""A real sshd on each emulated machine, and an ``ssh`` with a configuration for them."""

import os
import shlex
import shutil
import signal
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.cluster import Cluster
from tests.support.polling import until
from tests.support.processes import LIMIT

SSHD = "/usr/sbin/sshd"

needs_sshd = pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists(SSHD) or not shutil.which("ssh"),
    reason="needs root, and OpenSSH's server and client",
)

SERVER = """
HostKey {folder}/host_key
AuthorizedKeysFile {folder}/user_key.pub
PidFile {folder}/{name}.pid
StrictModes no
MaxStartups 100
SetEnv TMPDIR={temporary} OMP_NUM_THREADS=1
ForceCommand sh {folder}/{name}.login
"""
CLIENT = """
Host alias*
    HostName host1
Host *
    IdentityFile {folder}/user_key
    IdentitiesOnly yes
    IdentityAgent none
    UserKnownHostsFile {folder}/known_hosts
    GlobalKnownHostsFile /dev/null
"""


class SshCluster(Cluster):
    """Emulated machines that share their files. ``gradsum`` runs on one, with only ssh's help."""

    def __init__(self, folder, nodes):
        super().__init__(folder, nodes, emulated=True, variables={"TEST_FORKS": "0"})
        shutil.rmtree(folder / "keys")
        self.ssh = folder / "ssh"
        self.ssh.mkdir()
        self._daemons = {}
        for name in "host_key", "user_key":
            words = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.ssh / name]
            subprocess.run(words, check=True, timeout=LIMIT)
        (self.ssh / "config").write_text(CLIENT.format(folder=self.ssh))
        (self.ssh / "known_hosts").write_text("")
        real = shlex.join([shutil.which("ssh"), "-F", str(self.ssh / "config")])
        (self.ssh / "ssh").write_text(f'#!/bin/sh\nexec {real} "$@"\n')
        (self.ssh / "ssh").chmod(0o755)

    def start_sshd(self, node, *, login="", options="", is_known=True):
        """Start a machine's sshd. ``login`` is shell code that runs before each command."""
        machine = self.machines[node]
        name = machine.name
        text = SERVER.format(folder=self.ssh, name=name, temporary=self.temporary)
        (self.ssh / f"{name}.conf").write_text(options + text)
        (self.ssh / f"{name}.login").write_text(f'{login}\neval "$SSH_ORIGINAL_COMMAND"\n')
        if is_known:
            with (self.ssh / "known_hosts").open("a") as file:
                file.write(f"{name} {(self.ssh / 'host_key.pub').read_text()}")
        machine.run_script("mount --no-mtab -t tmpfs -o mode=755 tmpfs /run", "mkdir /run/sshd")
        words = [SSHD, "-D", "-f", f"{self.ssh}/{name}.conf", "-E", f"{self.ssh}/{name}.log"]
        self._daemons[node] = subprocess.Popen(machine.command(words, "/"))
        until((self.ssh / f"{name}.pid").exists, LIMIT, f"sshd listens on {name}")

    def start(self, node, *words, **variables):
        """Start gradsum on a machine, with time for a check on a busy one."""
        variables = {"GRADSUM_CONNECT_TIMEOUT": str(LIMIT)} | variables
        path = os.pathsep.join([str(self.ssh), os.environ["PATH"]])
        return self.launch(node, ["gradsum", *map(str, words)], PATH=path, **variables)

    def list_processes(self, nodes=None):
        """Return the IDs of the processes on these machines, apart from their sshd."""
        daemons = {daemon.pid for daemon in self._daemons.values()}
        machines = self.machines if nodes is None else [self.machines[node] for node in nodes]
        return [pid for each in machines for pid in each.list_processes() if pid not in daemons]

    def wait_until_clean(self, nodes=None):
        """Wait until no process of the job is left, and check that its keys have gone too."""
        until(lambda: not self.list_processes(nodes), LIMIT, lambda: f"all end{self.tail}")
        if nodes is None:
            assert not [name for name in os.listdir(self.temporary) if "gradsum-keys" in name]

    def close_all(self):
        for machine in self.machines:
            machine.signal_processes(signal.SIGKILL)
        for daemon in self._daemons.values():
            daemon.wait(LIMIT)


@contextmanager
def open_ssh_cluster(folder, nodes):
    """Yield machines without an sshd. All their processes are killed at the end."""
    with ExitStack() as stack:
        cluster = stack.enter_context(SshCluster(folder, nodes))
        stack.callback(cluster.close_all)
        yield cluster
