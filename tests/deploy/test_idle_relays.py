"""How a launcher spends a machine's cores on servers and payload threads."""

from dataclasses import replace

import pytest

from gradsum.config import load
from gradsum.deploy.launch import serve
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.service import idle_relays, planning
from gradsum.deploy.service.daemons import ServicePlan
from gradsum.deploy.service.worker_environment import Layout
from gradsum.settings.table import Settings
from gradsum.system.payload_threads import OFFER_VARIABLE, count_payload_threads

GPUS = {"CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7"}


@pytest.fixture(autouse=True)
def set_cores(monkeypatch, tmp_path):
    def set_cores(cores):
        monkeypatch.setattr("gradsum.system.machine_limits.cores", lambda: cores)

    monkeypatch.setattr(idle_relays, "DEVICES", tmp_path)
    monkeypatch.delenv(OFFER_VARIABLE, raising=False)
    set_cores(96)
    return set_cores


def plan(env=GPUS, addresses="a", mapped_ports=0, **given):
    settings = Settings(**given)
    first = ServicePlan(relays=1, site=settings.site)
    first = planning.plan_machine(first, 8, list(addresses), mapped_ports)
    first = idle_relays.add_servers(first, 8, settings, env)
    return idle_relays.offer_threads(first, 8, settings, env)


@pytest.mark.parametrize(
    ("cores", "servers", "relays", "threads"),
    [(2, 1, 1, "0"), (32, 6, 3, "0"), (56, 8, 6, "2"), (96, 8, 8, "3")],
)
def test_servers_get_the_cores_of_an_idle_relay(set_cores, cores, servers, relays, threads):
    set_cores(cores)
    found = plan()
    assert (found.servers, found.relays) == (servers, relays)
    assert found.variables == {OFFER_VARIABLE: threads}


def test_a_busy_relay_keeps_its_cores(set_cores):
    set_cores(56)
    plans = [plan({}), plan({"CUDA_VISIBLE_DEVICES": "0,1"}), plan(site="east")]
    plans += [plan(local="relay"), plan(deterministic=True), plan(compression="int8")]
    assert {(each.servers, each.variables[OFFER_VARIABLE]) for each in plans} == {(6, "0")}


@pytest.mark.parametrize("is_mapped", [False, True])
@pytest.mark.parametrize("addresses", ["a", "abc"])
def test_a_range_that_suffices_without_gpus_suffices_with_them(is_mapped, addresses, set_cores):
    set_cores(40)
    for ports in range(2, 60):
        given = {"port_range": f"7000-{6999 + ports}", "table_servers": 2}
        plain, found = (plan(env, addresses, ports * is_mapped, **given) for env in ({}, GPUS))
        assert planning.count_listeners(found) == planning.count_listeners(plain)
    assert plan(GPUS, addresses).servers == {"a": 8, "abc": 6}[addresses]


def test_gpus_are_counted_without_a_driver(tmp_path):
    (tmp_path / "dri").mkdir()
    names = {"dri/renderD128": 0, "kfd": 1, "nvidiactl": 1, "nvidia0": 1, "nvidia10": 2}
    for name, count in names.items():
        (tmp_path / name).touch()
        assert idle_relays.count_gpus({}) == count
    for hidden in "", "-1":
        assert idle_relays.count_gpus({"CUDA_VISIBLE_DEVICES": hidden}) == 0


@pytest.mark.parametrize(("node", "launched", "servers"), [(0, 1, 8), (1, 1, 8), (1, 0, 4)])
def test_a_separate_coordinator_gets_no_further_servers(
    monkeypatch, node, launched, servers, set_cores
):
    set_cores(40)
    monkeypatch.setattr(serve, "is_coordinator_up", lambda *_: True)
    monkeypatch.setattr(serve.separate_service, "ask_if_launched", lambda *_: launched)
    launch = Launch(("true",), Layout(8, 2, node), GPUS, coordinator="127.0.0.1:7")
    _, found = serve.plan_service(launch, load({}, {}), ServicePlan(relays=1), print)
    assert found.servers == servers


@pytest.mark.parametrize(
    ("cores", "processes", "worker", "server"),
    [(0.5, 1, 0, 0), (2, 1, 0, 0), (3, 1, 0, 2), (8, 1, 2, 3), (16, 8, 0, 0), (192, 8, 3, 3)],
)
def test_payload_threads_follow_the_free_cores(set_cores, cores, processes, worker, server):
    set_cores(cores)
    assert (
        count_payload_threads(Settings(local_size=processes), is_worker=True, is_for_sums=True)
        == worker
    )
    assert count_payload_threads(Settings(), is_worker=False, shards=processes) == server
    for given in 0, 1, 16:
        assert count_payload_threads(Settings(payload_threads=given), is_worker=True) == given


def test_the_launcher_decides_unless_a_process_has_fewer_cores(set_cores, monkeypatch):
    monkeypatch.setenv(OFFER_VARIABLE, "2")
    for cores, threads in (96, 2), (2, 0):
        set_cores(cores)
        assert count_payload_threads(Settings(), is_worker=True, is_for_sums=True) == threads


@pytest.mark.parametrize("is_launched", [False, True])
@pytest.mark.parametrize("collectives", ["gather", "all"])
@pytest.mark.parametrize(
    ("cores", "workers", "plain", "sharded"),
    [
        (2, 1, 0, 0),
        (4, 1, 0, 2),
        (6, 1, 0, 3),
        (8, 1, 2, 3),
        (4, 2, 0, 0),
        (8, 2, 0, 2),
        (16, 4, 0, 2),
        (32, 8, 0, 2),
        (96, 8, 3, 3),
    ],
)
def test_sharded_workers_get_the_cores_of_idle_servers(
    set_cores, monkeypatch, is_launched, collectives, cores, workers, plain, sharded
):
    set_cores(cores)
    usual = Settings(local_size=workers, collectives="allreduce")
    settings = replace(usual, collectives=collectives)
    if is_launched:
        offered = idle_relays.offer_threads(ServicePlan(servers=1), workers, settings, GPUS)
        monkeypatch.setenv(OFFER_VARIABLE, offered.variables[OFFER_VARIABLE])
    assert count_payload_threads(usual, is_worker=True) == plain
    assert count_payload_threads(settings, is_worker=True) == sharded
    assert count_payload_threads(settings, is_worker=True, is_for_sums=True) == plain
    server = count_payload_threads(usual, is_worker=False)
    assert count_payload_threads(settings, is_worker=False) == server
    for given in 0, 1, 16:
        explicit = replace(settings, payload_threads=given)
        assert count_payload_threads(explicit, is_worker=True) == given


def test_a_sharded_worker_with_cores_of_its_own_keeps_the_offer(set_cores, monkeypatch):
    monkeypatch.setenv(OFFER_VARIABLE, "3")
    set_cores(12)
    assert count_payload_threads(Settings(local_size=8, collectives="all"), is_worker=True) == 3
