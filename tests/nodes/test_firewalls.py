"""Machines that admit no connection train and sum nothing (E9d), behind real firewalls."""

import json
from pathlib import Path

import pytest

from tests.nodes.rented import rent
from tests.support.polling import until

WORKER = Path(__file__).with_name("firewalls_worker.py")
LIMIT = 180


def launch(net, machine, options):
    return net.start(machine, f"launch {options} -- python {WORKER}")


def close(net, site, action="drop"):
    """Block all packets of inward connections, also of those that exist."""
    rule = "iifname wan meta l4proto tcp ct direction original"
    net.add_rule(site, "through", f"{rule} {action}")


def wait_for(launchers, condition):
    def look():
        assert all(each.running for each in launchers), [each.tail for each in launchers]
        return condition()

    until(look, LIMIT)


def train(net, launchers, workers, machine=0):
    """Wait for further sums of this many workers."""
    path = net.folder / f"sums{machine}"
    path.write_text("")
    wait_for(launchers, lambda: path.read_text().split().count(str(workers)) > 5)


def leave_out(launchers, log, *machines):
    wait_for(launchers, lambda: all(f"host{n} sums nothing" in log.err for n in machines))


def finish(net, launchers):
    (net.folder / "stop").touch()
    assert not any(each.wait(LIMIT) for each in launchers), [each.tail for each in launchers]
    output = "".join(each.err for each in launchers)
    assert "starting it again" not in output and "was evicted" not in output
    return output


def test_an_elastic_job_keeps_both_machines(tmp_path):
    with rent(tmp_path) as net:
        close(net, 1)
        job = f"--serve --coordinator {net.private(0)}:7700 --nnodes 2 --min-workers 1"
        launchers = [launch(net, n, f"{job} --node-rank {n}") for n in range(2)]
        leave_out(launchers, launchers[0], 1)
        train(net, launchers, 2)
        assert finish(net, launchers).count("sums nothing") == 1


@pytest.mark.long
def test_a_firewall_closes_and_opens_while_relays_sum(tmp_path):
    with rent(tmp_path) as net:
        net.add_rule(1, "through", "ct state new counter")  # starts connection tracking
        where = f"--coordinator {net.private(0)}:7700"
        job = f"--serve {where} --nnodes 2 --nproc-per-node 2 --local relay"
        launchers = [launch(net, n, f"{job} --node-rank {n}") for n in range(2)]
        train(net, launchers, 4)
        close(net, 1)
        leave_out(launchers, launchers[0], 1)
        train(net, launchers, 4)
        net.gateway(1).run_nft("flush chain ip gateway through")

        def count_servers():
            query = net.start(0, f"status {where} --json")
            assert query.wait(LIMIT) == 0, query.tail
            status = json.loads(query.out)
            return len({server["host"] for server in status["servers"]})

        wait_for(launchers, lambda: count_servers() == 2)
        train(net, launchers, 4)
        finish(net, launchers)


@pytest.mark.long
def test_daemons_by_hand_and_a_second_closed_machine_that_joins_with_more_workers(tmp_path):
    with rent(tmp_path, (0, 1, 2)) as net:
        close(net, 1, "reject with tcp reset")
        close(net, 2, "reject")
        address = f"{net.private(0)}:7700"
        sizes = "--workers 2 --servers 3 --min-workers 1 --max-workers 4"
        coordinator = net.start(0, f"coordinator --bind {address} {sizes}")
        where = f"--coordinator {address}"
        servers = [
            net.start(n, f"server {where} --bind {net.private(n)} --shards 1 --once")
            for n in (0, 1, 1)
        ]
        launchers = [launch(net, n, f"{where} --nnodes 2 --node-rank {n}") for n in range(2)]
        train(net, launchers, 2)
        launchers.append(launch(net, 2, f"--serve {where} --join --nproc-per-node 2"))
        leave_out(launchers, coordinator, 1, 2)
        train(net, launchers, 4)
        finish(net, launchers + servers)
        assert coordinator.err.count("sums nothing") == 2


@pytest.mark.long
def test_failover_passes_over_a_closed_machine_that_is_listed_first(tmp_path):
    with rent(tmp_path, (0, 1, 2)) as net:
        close(net, 0)
        listed = ",".join(f"{net.private(n)}:7700" for n in range(3))
        job = f"--serve --failover {listed} --job closed --nnodes 3 --min-workers 1"
        launchers = [launch(net, n, f"{job} --node-rank {n}") for n in range(3)]
        leave_out(launchers, launchers[1], 0)
        train(net, launchers, 3)
        net.kill(1)
        del launchers[1]
        leave_out(launchers, launchers[1], 0)
        train(net, launchers, 2)
        finish(net, launchers)
