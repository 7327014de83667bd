"""The simulator charges processor time, at costs that a benchmark measures."""

import json

import pytest

from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import Timing
from benchmarks.predictions import fit_costs
from tests.scheduler.simulator.cluster import Cluster
from tests.scheduler.simulator.costs import Cost, ProcessCosts, Processors, read_costs
from tests.scheduler.simulator.profiles import Layer, Profile
from tests.scheduler.simulator.run import simulate

FREE, PROTOCOL, IO = ProcessCosts(), ProcessCosts(Cost(0, 1e-9)), ProcessCosts(io=Cost(0, 1e-9))


def costs(s_per_gb):
    role = dict.fromkeys(("protocol", "io"), {"us_per_frame": 0, "s_per_gb": s_per_gb})
    return {"worker": role, "server": role}


@pytest.mark.parametrize(
    ("processors", "seconds"),
    [
        (Processors(PROTOCOL, FREE, shards=4), 0.2),  # sends and receives 0.1 GB at 1 s/GB
        (Processors(IO, FREE, io_threads=2), 0.1),
        (Processors(FREE, PROTOCOL, io_threads=4), 0.2),
        (Processors(FREE, PROTOCOL, shards=4), 0.05),
        (Processors(FREE, PROTOCOL, shards=4, cores=2), 0.1),
        (Processors(IO, PROTOCOL, cores=2, shared=True), 0.4),
    ],
)
def test_the_scarcest_processor_sets_the_time_on_fast_links(processors, seconds):
    shape = Profile("sum", (Layer("a", (25_000_000,), 1e-6, 1e-6),))
    cluster = Cluster.equal(2, 2, 1e13, processors=processors)
    found = simulate(shape, cluster, barrier=True, slice_bytes=1 << 20)
    assert found.seconds == pytest.approx(seconds, rel=0.05)


def test_costs_from_a_file_with_and_without_encryption(tmp_path):
    file = tmp_path / "costs.json"
    file.write_text(json.dumps({"plain": costs(1), "encrypted": costs(2)}), encoding="utf-8-sig")
    assert read_costs(file).worker.total == Cost(0, 2e-9)
    assert read_costs(file, encrypted=True).server.total == Cost(0, 4e-9)


def test_the_benchmark_recovers_known_costs():
    def timing(size):  # 1 GB on the wire
        io = 1e9 / size * 10e-6 + 0.5
        clocks = {
            "workers_cpu": 3 * io,
            "servers_cpu": io + 0.1,
            "workers_io": io,
            "servers_io": io,
        }
        return Timing(Spec(), 250_000_000, size, {name: [used] for name, used in clocks.items()})

    def read(thread):
        return fitted[f"{thread}.us_per_frame"], fitted[f"{thread}.s_per_gb"]

    fitted = fit_costs([timing(50_000), timing(1_000_000)])
    assert read("worker.protocol") == (20, 1)
    assert read("server.protocol") == (0, 0.1)
    assert read("server.io") == (10, 0.5)
