"""A machine that cannot hold a job's sums gets one warning, and any other gets none."""

from types import SimpleNamespace

import pytest
import torch

from gradsum.proto.plans import Machine, PlanMessage, ServerInfo
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.scheduler.plan.table import Table, TensorSpec
from gradsum.system import machine_limits
from gradsum.worker.calls import memory_forecast
from gradsum.worker.calls.memory_forecast import Layout, check_host_memory, estimate_needs
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from tests.worker.naive import NaiveCluster

MIB, GIB = 1 << 20, 1 << 30
WARNING = "is likely to run out of memory"
GPU = torch.device("cuda", 0)


def make_spec(nbytes, wire="float32", **policy):
    return TensorSpec("gradient", "float32", wire, (nbytes // 4,), Policy(**policy))


@pytest.fixture
def set_limit(monkeypatch):
    """Return a function that sets the limit of the cgroup, on a machine of 1 TiB."""
    machine = SimpleNamespace(total=1024 * GIB)
    monkeypatch.setattr(memory_forecast.psutil, "virtual_memory", lambda: machine)
    addresses = {"eth0": [SimpleNamespace(address="192.0.2.1")]}
    monkeypatch.setattr(memory_forecast.psutil, "net_if_addrs", lambda: addresses)
    return lambda nbytes: monkeypatch.setattr(
        machine_limits, "memory", lambda: machine_limits.Memory(nbytes, 0)
    )


def test_the_needs_of_each_path():
    relayed, direct = Layout(8, 0.25, True, True), Layout(8, 0.25, False, True)
    whole = [make_spec(3 * GIB)] * 4
    assert estimate_needs(whole, relayed, is_on_device=True) == (224 * GIB, 24 * GIB, 3 * GIB)
    assert estimate_needs(whole, direct, is_on_device=True) == (128 * GIB, 0, 3 * GIB)
    assert estimate_needs(whole, direct, is_on_device=False) == (96 * GIB, 0, 3 * GIB)
    halves = [make_spec(4 * GIB, "float16")]
    assert estimate_needs(halves, direct, is_on_device=True) == (16 * GIB, 0, GIB // 2)
    shard = [make_spec(2 * GIB, route=make_shard_route(0, 8))]
    assert estimate_needs(shard, direct, is_on_device=True, bound=GIB) == (8 * GIB, 0, 2 * GIB)
    assert estimate_needs(shard, direct, is_on_device=True, bound=9 * GIB) == (16 * GIB, 0, 4 * GIB)


def run_machine(specs, device=GPU, bound=None, *, stands_by=False, launcher="one", site=None):
    """Check on four workers behind a relay, whose machine has one of four servers."""
    hosts = [f"192.0.2.{n}" for n in range(1, 5)]  # never contacted
    servers = tuple(ServerInfo(n, 1, f"tcp://{host}:1", "", 2.0) for n, host in enumerate(hosts))
    ranks = (0, 1, 2, 3)
    # The relay has two shards, as in a site of two machines.
    shards = tuple(Machine(n, ranks, (servers[n],), shard=n, shards=2) for n in range(2))
    plan = PlanMessage(
        coordinator="c",
        job="job",
        epoch=1,
        members=tuple((rank, 1) for rank in ranks),
        servers=servers,
        slice_bytes=MIB,
        pack_bytes=0,
        packing=(),
        packed=0,
        fence=0,
        step=0,
        versions=(),
        deterministic=False,
        tokens=(),
        machines=() if stands_by else shards,
    )

    def work(client):
        session = client.session
        session.relayed = session.sharing = True
        session.settings = SimpleNamespace(launcher=launcher, node=None, site=site)
        session.read_plan = lambda: (plan, Table())
        for _ in range(2):
            check_host_memory(client, specs, device, bound)

    NaiveCluster(4).run(work)


def test_one_warning_has_the_amounts_and_the_remedies(set_limit, caplog):
    set_limit(41 * GIB)
    run_machine([make_spec(4 * GIB)])
    assert not caplog.messages
    set_limit(40 * GIB)
    run_machine([make_spec(4 * GIB)])
    (message,) = caplog.messages
    assert message.partition(WARNING)[2] == (
        ": summing 4.0 GiB takes 41.0 GiB there (32.0 GiB for 4 workers, 8.0 GiB for the relay, "
        "1.0 GiB for the servers), and its cgroup allows 40.0 GiB; raise the memory limit of the "
        "container or job, or use uncompressed DDP or FSDP2 with NCCL, whose memory has a bound, "
        "or set GRADSUM_LOCAL=off, or run the servers on other machines"
    )


def test_a_machine_of_a_site_holds_only_its_part_of_the_relay(set_limit, caplog):
    set_limit(28 * GIB)
    run_machine([make_spec(4 * GIB)], site="east")
    assert "(24.0 GiB for 4 workers, 4.0 GiB for the relay, 1.0 GiB for the" in caplog.text
    assert "or add machines to this site, or" in caplog.text and "LOCAL" not in caplog.text


def test_only_what_the_machine_holds_is_counted(set_limit, caplog):
    set_limit(40 * GIB)
    run_machine([make_spec(4 * GIB)], launcher=None)  # its server is in another cgroup
    run_machine([make_spec(4 * GIB, ranks=(0, 3, 4, 5))])
    run_machine([make_spec(8 * GIB)], stands_by=True)
    shard = [make_spec(100 * GIB, route=make_shard_route(0, 4))]
    run_machine(shard, bound=GIB, stands_by=True)
    assert not caplog.messages
    run_machine(shard, bound=10 * GIB, stands_by=True)
    assert "takes 50.0 GiB" in caplog.text and "lower GRADSUM_STAGING_BYTES" in caplog.text


@pytest.mark.parametrize("is_frozen", [False, True])
def test_an_optimizer_warns_before_its_first_step_and_trains(set_limit, caplog, is_frozen):
    set_limit(15 * MIB)

    def work(client):
        model = torch.nn.Linear(2048, 1024)
        model.weight.requires_grad_(not is_frozen)
        optimizer = wrap(client, torch.optim.SGD(model.parameters(), 0.1), model.named_parameters())
        client.session.barrier()
        assert sum(WARNING in message for message in caplog.messages) == (not is_frozen)
        (model(torch.zeros(2048)).sum() * client.session.rank).backward()
        optimizer.step()
        return model.bias.grad[0].item()

    assert NaiveCluster(2).run(work) == [0.5, 0.5]
