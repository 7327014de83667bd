"""``gradsum plan`` says what one machine of eight GPUs sustains, and what limits it."""

import json
from dataclasses import replace

import pytest

from gradsum.cli import entry_point as cli
from gradsum.deploy.plan.costs import read_costs
from gradsum.deploy.plan.machine import describe_machine, estimate_machine
from gradsum.deploy.plan.run import GOODPUT
from gradsum.scheduler.estimator import machine
from gradsum.scheduler.estimator.cluster import ADDS, Cluster
from gradsum.scheduler.estimator.costs import Cost, ProcessCosts, Processors
from gradsum.scheduler.estimator.link_bytes import PLAIN, Encoding, Ratios
from gradsum.scheduler.estimator.machine import BUS, MachineModel
from tests.scheduler.modeled_job import GBIT, ModeledJob

MIB = 1 << 20
FREE, BYTES = ProcessCosts(), ProcessCosts(Cost(0, 1e-9))
NO_COSTS = Processors(FREE, FREE)
MODEL = MachineModel(4, 8, 8, 1e15, 16 * 10**9, NO_COSTS, NO_COSTS, PLAIN, relayed=False)
BF16 = Encoding("bf16")


def estimate(gbit=200, cores=None, machines=4, workers=8, encoding=BF16):
    rate = gbit * GBIT * GOODPUT
    cluster = Cluster.equal(machines, 0, rate, per_machine=workers, encoding=encoding)
    network = replace(read_costs(encrypted=True), cores=cores)
    return estimate_machine(cluster, MODEL.nbytes, network, read_costs())


@pytest.mark.parametrize(
    ("changes", "limit", "gradient_rate"),
    [
        ({"rate": 3e9}, machine.LINK, 2e9),  # as in a ring of four
        ({"rate": 3e9, "ratios": Ratios(0.25, 0.75)}, machine.LINK, 4e9),
        ({"workers": 2}, machine.PCIE, 2 * BUS),
        ({"workers": 2, "relayed": True}, machine.PCIE, BUS),
        ({"network": Processors(BYTES, FREE)}, machine.WORKERS, 8e9 / 1.5),
        ({"local": Processors(BYTES, FREE)}, machine.WORKERS, 8e9 / 0.5),
        ({"local": Processors(BYTES, FREE), "relayed": True}, machine.WORKERS, 0.5e9),
        ({"servers": 1}, machine.SERVERS, ADDS / 0.75),
        ({"servers": 1, "payload_threads": 3}, machine.SERVERS, 3 * ADDS / 0.75),
        ({"servers": 1, "relayed": True}, machine.RELAYS, ADDS / 7),
        ({"network": Processors(FREE, BYTES)}, machine.SERVERS, 8e9 / 1.65),
        (
            {"network": Processors(ProcessCosts(io=BYTES.protocol), FREE, cores=2)},
            "cores",
            2e9 / 1.65,
        ),
        (
            {"network": Processors(FREE, FREE, condensing=1e-9), "ratios": Ratios(0.5, 0.5)},
            machine.WORKERS,
            8e9 / 1.5,
        ),
    ],
)
def test_the_scarcest_resource_sets_the_rate(changes, limit, gradient_rate):
    model = replace(MODEL, **changes)
    found = model.evaluate(MIB)
    assert (found.limit, found.gradient_rate) == (limit, pytest.approx(gradient_rate))
    assert found.rate == min(found.ceilings.values())
    assert found.rate == pytest.approx(gradient_rate * 0.75 * sum(model.ratios))


def test_the_figures_of_the_manual():
    def summarize(found):
        return round(found.rate / GBIT), found.limit, found.slice_bytes // MIB, round(found.cores)

    gpus, relay = estimate()
    assert summarize(gpus) == (79, "workers' threads", 4, 20)
    assert summarize(relay) == (25, "workers' threads", 2, 19)
    assert summarize(estimate(gbit=50)[0])[:2] == (48, "link")
    assert summarize(estimate(cores=24)[0]) == (64, "servers' threads", 4, 16)


@pytest.mark.parametrize(
    ("cores", "servers"), [(4, [1, 1]), (24, [6, 3]), (63, [8, 7]), (200, [8, 8]), (None, [8, 8])]
)
def test_a_machine_has_the_servers_that_its_launcher_starts(cores, servers):
    assert [found.servers for found in estimate(cores=cores)] == servers


@pytest.mark.parametrize("gbit", [25, 100, 400])
def test_condensing_does_not_depend_on_the_link(gbit):
    assert estimate(gbit=gbit)[0].ratios == Ratios(11.3 / 16, 11.3 / 16)


@pytest.mark.parametrize("gbit", [10, 25, 100, 400])
def test_the_slices_are_those_that_the_controller_reaches(gbit):
    job = ModeledJob(gbit * GBIT, machines=4, per_machine=8)
    worker = ProcessCosts(Cost(job.frame / 2, job.byte / 2))
    costs = Processors(worker, FREE)
    found = replace(MODEL, rate=1.5 * job.link, network=costs, local=costs).sustain()
    assert found.slice_bytes >> 10 == job.run(100)
    assert found.gradient_rate == pytest.approx(8 * job.compute_rate(job.size))


def test_other_jobs_get_no_such_estimate():
    assert estimate(machines=1) == estimate(workers=1) == ()
    assert estimate(encoding=Encoding(compression="int8")) == ()


def test_the_table_has_a_column_for_each_path():
    rows = [" ".join(line.split()) for line in describe_machine(estimate(cores=64))]
    assert rows[1:4] == [
        "within the machine GPUs sum first relay",
        "sustains, Gbit/s each way 154.9 25.2",
        "limited by workers' threads workers' threads",
    ]
    assert "Gbit/s of the relay's threads - 27.3" in rows


@pytest.mark.parametrize("more", [["--encrypted"], ["--costs", "none"]])
def test_the_command_reports_it(more, tmp_path, capsys):
    file = tmp_path / "profile.json"
    file.write_text(json.dumps([{"name": "a", "tensors": [10**6], "forward": 1, "backward": 1}]))
    words = ["plan", f"--profile={file}", "--workers=2", "--workers-per-machine=8", "--servers=0"]
    assert cli.main([*words, "--gbps=1", *more, "--json"]) == 0
    gpus, relay = json.loads(capsys.readouterr().out)["machine"]
    assert (gpus["relayed"], relay["relayed"], gpus["limit"]) == (False, True, "link")
    assert gpus["rate"] == pytest.approx(GBIT * GOODPUT)
    assert cli.main([*words, "--gbps=1", *more]) == 0
    assert "with 8 servers of its own" in capsys.readouterr().out
