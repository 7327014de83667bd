"""Keepalive outlasts outages and forgetful firewalls, and keeps its deadlines."""

import sys
import time
from contextlib import contextmanager

import pytest

from tests.nodes import idle_ends
from tests.nodes.rented import rent
from tests.support import ROOT
from tests.support.polling import until

pytestmark = pytest.mark.netns

ALL = set(idle_ends.PORTS)
PATIENT = ALL - {"server"}  # whose deadline is 40 s


@pytest.fixture
def net(tmp_path):
    with rent(tmp_path) as machines:
        yield machines


def connect(net):
    """Start both ends, and return the near one."""
    for machine, end in (1, "far"), (0, "near"):
        words = net.space(machine).command([sys.executable, "-u"])
        words += [idle_ends.__file__, end, net.private(0), net.private(1)]
        process = net.processes.spawn(words, name=end, PYTHONPATH=f"{ROOT / 'src'}:{ROOT}")
    until((net.folder / "ready").exists, 120, "the connections")
    far = net.space(1)
    until(lambda: "unacked" not in far.run_script("ss -Htni"), 60, "the last acknowledgment")
    return process


@contextmanager
def cut(net, space, kind):
    for n in 0, 1:
        space(n).run_ip(f"route add {kind} {net.private(1 - n)}")
    yield
    for n in 0, 1:
        space(n).run_ip(f"route del {kind} {net.private(1 - n)}")


@contextmanager
def lose_route(net):
    with cut(net, net.space, "unreachable"):
        yield


@contextmanager
def lose_packets(net):
    with cut(net, net.gateway, "blackhole"):
        yield


@contextmanager
def lose_packets_then_route(net):
    with lose_packets(net):
        time.sleep(60)
        with lose_route(net):
            yield


@contextmanager
def block_output(net):
    chain = "chain output { type filter hook output priority filter; drop; }"
    net.space(0).run_nft(f"table ip outage {{\n{chain}\n}}")
    (net.folder / "talk").touch()  # its retransmissions still arrive
    yield
    net.space(0).run_nft("delete table ip outage")


def send(net):
    (net.folder / "send").touch()


def expect_echoes(near, names):
    until(lambda: set(near.out.split()) == names, 60, f"the echoes of {sorted(names)}")


def test_probes_leave_a_send_its_attempts(net):
    net.space(0).run_script("sysctl -qw net.ipv4.tcp_retries2=5")
    near = connect(net)
    with lose_route(net):
        time.sleep(13)
        send(net)
        time.sleep(0.8)
    expect_echoes(near, ALL)


@pytest.mark.long
@pytest.mark.parametrize(
    "outage, idle, sending, survivors",
    [
        (lose_route, 32, 2, ALL),
        (lose_packets, 34, 0, ALL),
        (lose_route, 240, 40, PATIENT),
        (lose_packets, 240, 40, PATIENT),
        (block_output, 240, 40, PATIENT),
        (lose_packets_then_route, 180, 40, PATIENT),
    ],
)
def test_a_send_during_an_outage_arrives(net, outage, idle, sending, survivors):
    near = connect(net)
    with outage(net):
        time.sleep(idle)
        send(net)
        time.sleep(sending)
    expect_echoes(near, survivors)


@pytest.mark.long
@pytest.mark.parametrize("outage", [lose_route, lose_packets])
def test_a_firewall_remembers_idle_connections_across_short_outages(net, outage):
    net.forget_idle(1, 30)
    near = connect(net)
    for seconds in 3, 20:
        with outage(net):
            time.sleep(seconds)
        time.sleep(95)
    send(net)
    expect_echoes(near, ALL)


@pytest.mark.long
def test_all_connections_probe_once_their_host_is_heard(net):
    net.forget_idle(1, 50)
    near = connect(net)
    with lose_packets(net):
        time.sleep(30)  # only the server's next probe is due before the firewall forgets
    (net.folder / "talk").touch()
    time.sleep(35)
    send(net)
    expect_echoes(near, ALL)


@pytest.mark.long
@pytest.mark.parametrize("outage", [lose_route, lose_packets])
def test_a_lost_machine_is_dropped_at_the_deadline(net, outage):
    connect(net)
    query = f"ss -Htn state established sport {idle_ends.PORTS['server']}"
    with outage(net):
        time.sleep(35)
        assert net.space(0).run_script(query)
        time.sleep(7)
        assert not net.space(0).run_script(query)
