"""Emulated machines on one switch, each with its own network, host name and /etc/hosts.

The namespaces have no names, so they end with their processes. Without root they are inside a user
namespace.
"""

from contextlib import ExitStack, contextmanager

from benchmarks.harness.links import limit_rate
from benchmarks.harness.namespaces import Namespace


class Machine(Namespace):
    def __init__(self, switch, number):
        super().__init__(f"host{number}", switch, sysfs=False)
        self.address = f"10.83.0.{number + 1}"
        self.switch = switch

    def limit_rate(self, mbit):
        limit_rate(self, "eth0", mbit)

    def disconnect(self):
        """Let the switch drop this machine's packets without a sign."""
        self.switch.run_ip(f"link set {self.name} nomaster")


@contextmanager
def emulate_machines(folder, count, mbit=0):
    """Yield machines that send at ``mbit`` Mbit/s, or by default without a limit."""
    with ExitStack() as stack:
        switch = stack.enter_context(Namespace("switch", sysfs=False))
        switch.run_ip("link add switch up type bridge")
        machines = [stack.enter_context(Machine(switch, number)) for number in range(count)]
        names = "".join(f"{machine.address} {machine.name}\n" for machine in machines)
        mapped = "".join(f"::ffff:{each.address} {each.name}-ipv6\n" for each in machines)
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}{mapped}")  # c10d asks for both
        for machine in machines:
            machine.add_link("eth0", machine.address, switch, machine.name, "switch")
            machine.mount_file(folder / "hosts", "/etc/hosts")
            if mbit:
                machine.limit_rate(mbit)
        yield machines
