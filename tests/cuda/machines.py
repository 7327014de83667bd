"""Emulated machines on one switch, each with its own network, host name and /etc/hosts.

The namespaces have no names, so they end with their processes. Without root they are inside a user
namespace.
"""

import os
import subprocess
from contextlib import ExitStack, contextmanager

from benchmarks.harness.links import burst
from tests.support.processes import LIMIT

IS_ROOT = os.geteuid() == 0


class Namespaces:
    """New namespaces, which a process keeps until its input is closed."""

    KINDS = ("--net", "--uts", "--mount")

    def __init__(self, stack, parent=None):
        user = [] if IS_ROOT or parent else ["--map-root-user"]
        words = ["unshare", *user, *self.KINDS, "sh", "-c", "echo ready; exec cat"]
        words = parent.command(words) if parent else words
        holder = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.pid = stack.enter_context(holder).pid
        assert holder.stdout.readline(), "emulated machines need root or user namespaces"

    def command(self, words, folder="/"):
        """Return the command line that runs ``words`` in these namespaces."""
        user = [] if IS_ROOT else ["--user", "--preserve-credentials"]
        enter = ["nsenter", f"--target={self.pid}", *user, *self.KINDS]
        return [*enter, "env", f"--chdir={folder}", *words]

    def configure(self, *lines, folder="/"):
        script = "\n".join(["PATH=$PATH:/usr/sbin:/sbin", *lines])
        subprocess.run(self.command(["sh", "-ec", script], folder), check=True, timeout=LIMIT)


class Machine(Namespaces):
    def __init__(self, stack, switch, number):
        super().__init__(stack, switch)
        self.name, self.address = f"host{number}", f"10.83.0.{number + 1}"
        self._switch = switch
        switch.configure(
            f"ip link add {self.name} up master switch type veth peer name eth0 netns {self.pid}"
        )
        self.configure(
            f"hostname {self.name}",
            f"ip address add {self.address}/24 dev eth0",
            "ip link set eth0 up",
            "ip link set lo up",
        )

    def limit_rate(self, mbit):
        bucket = f"tbf rate {mbit}mbit burst {burst(mbit)} latency 50ms"
        self.configure(f"tc qdisc add dev eth0 root {bucket}")

    def has_process(self, pid):
        return os.path.samefile(f"/proc/{pid}/ns/net", f"/proc/{self.pid}/ns/net")

    def disconnect(self):
        """Let the switch drop this machine's packets without a sign."""
        self._switch.configure(f"ip link set {self.name} nomaster")


@contextmanager
def emulate_machines(folder, count, mbit=0):
    """Yield machines that send at ``mbit`` Mbit/s, or by default without a limit."""
    with ExitStack() as stack:
        switch = Namespaces(stack)
        switch.configure("ip link add switch up type bridge")
        machines = [Machine(stack, switch, number) for number in range(count)]
        names = "".join(f"{machine.address} {machine.name}\n" for machine in machines)
        mapped = "".join(f"::ffff:{each.address} {each.name}-ipv6\n" for each in machines)
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}{mapped}")  # c10d asks for both
        for machine in machines:
            machine.configure("mount --no-mtab --bind hosts /etc/hosts", folder=folder)
            if mbit:
                machine.limit_rate(mbit)
        yield machines
