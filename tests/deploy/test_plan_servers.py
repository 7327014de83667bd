"""``gradsum plan --servers``: how many CPU machines are worth renting."""

from __future__ import annotations

import itertools
import json
import shlex
from pathlib import Path

import pytest

from benchmarks.scale import vgg
from gradsum.deploy.cli import arguments
from gradsum.deploy.cli import entry_point as cli
from gradsum.deploy.plan.estimator.rates import GOODPUT
from gradsum.deploy.plan.servers import build_spare
from gradsum.proto.shard_limits import count_shards
from gradsum.scheduler.plan.placement import weights
from gradsum.system import machine_limits
from tests.benchmarks.known_rows import KNOWN_ROWS
from tests.deploy.plans import build_parsers_once as build_parsers_once
from tests.deploy.plans import plan

DOCS = Path(__file__).parents[2] / "docs"
EIGHT = "--workers-per-machine 8 --interconnect nvlink"
VGG = f"--strategy ddp --parameters 138M --workers 4 {EIGHT} --gbps 25 --precision fp32"
BERT = f"--strategy ddp --parameters 340M {EIGHT} --gbps 10 --compute-ms 100"


@pytest.fixture
def output(capsys):
    def run(words):
        assert cli.main(["plan", *shlex.split(words)]) == 0
        return capsys.readouterr().out

    return run


def join_lines(text):
    return " ".join(text.split())


@pytest.mark.parametrize("knows_rates", [True, False])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("scale-vgg-4+0", "--servers 0 --no-condense"),
        ("scale-vgg-4+4", "--servers 4 --no-condense"),
        ("scale-vgg-4+4-sums", "--servers 4 --no-condense"),
        ("scale-vggc-4+0", "--servers 0"),
        ("scale-vggc-4+4", "--servers 4"),
    ],
)
def test_both_steps_are_within_a_quarter_of_the_rows_of_vgg(name, options, knows_rates):
    machine = vgg.MACHINE
    words = f"{VGG} {options}"
    if knows_rates:
        words += f" --vcpus {machine.vcpus} --bus {machine.bus} --interconnect {machine.local}"
        words += f" --server-vcpus {vgg.SERVER_VCPUS}"
    if name.endswith("sums"):
        words += " --compute-ms 0.1"
    else:
        words += f" --step-ms {machine.compute}s"
    found = plan(words)
    seconds = KNOWN_ROWS[name]["seconds"]
    assert found.gradsum.seconds == pytest.approx(seconds["gradsum"], rel=0.25)
    assert found.nccl.seconds == pytest.approx(seconds["NCCL"], rel=0.25)
    if knows_rates:
        busy = KNOWN_ROWS[name]["contenders"]["gradsum"][0]["spread"]
        for resource in ("link", "servers", "host"):
            measured = busy[f"{resource}_ms"]["median"] / 1e3
            assert found.gradsum.busy[resource] == pytest.approx(measured, rel=0.1), resource


@pytest.mark.parametrize(("n", "k"), [(3, 1), (4, 2), (4, 4), (8, 3), (32, 20), (8, 12)])
def test_the_bytes_are_divided_as_by_byteps_and_by_a_job(n, k):
    found = plan(f"{BERT} --no-condense --workers {n} --servers {k}")
    homes = [f"gpu{number}" for number in range(n)]
    shares = weights(homes, homes + [f"cpu{number}" for number in range(k)])
    assert found.servers.get_row(k).share == pytest.approx(sum(shares[n:]))
    k = min(k, n)
    copies = 2 * n * (n - 1) / (n * n + k * n - 2 * k)
    assert found.gradsum.busy["link"] == pytest.approx(copies * 340e6 * 32 / (10e9 * GOODPUT))


@pytest.mark.parametrize("strategy", ["ddp", "hsdp", "zero2"])
def test_without_cpu_machines_only_a_field_is_added(strategy, output):
    words = f"--strategy {strategy} --parameters 1B --workers 4 --json"
    before = json.loads(output(words))
    after = json.loads(output(f"{words} --servers 0"))
    assert "servers" not in before
    assert after.pop("servers")["count"] == 0
    assert after.pop("assumptions")[:-2] == before.pop("assumptions")
    assert after == before


@pytest.mark.parametrize("strategy", ["ddp", "hsdp", "zero2"])
def test_the_recommended_number_is_the_fewest_that_is_about_as_fast_as_any(strategy):
    jobs = "--precision fp32", "--precision amp --micro-batches 3", "--server-vcpus 2"
    machines = "--workers-per-machine 1", EIGHT, f"{EIGHT} --vcpus 16"
    for job, machine, n, gbps in itertools.product(jobs, machines, (2, 5), (1, 25)):
        words = f"--strategy {strategy} --parameters 1B {job} {machine} --workers {n} --gbps {gbps}"
        found = plan(f"{words} --servers 0..30")
        steps = [row.seconds for row in found.servers.rows]
        assert all(more <= fewer * (1 + 1e-9) for fewer, more in itertools.pairwise(steps)), words
        assert found.servers.best_seconds <= steps[-1] * (1 + 1e-9), words
        limit = min(1.02 * found.servers.best_seconds, steps[0] / 1.05, found.nccl.seconds / 1.1)
        enough = [row.servers for row in found.servers.rows if row.seconds <= limit]
        assert found.servers.recommended == min(enough, default=0), words
        assert found.gradsum.seconds == found.servers.get_row(found.servers.count).seconds


@pytest.mark.parametrize(
    ("words", "count", "recommended", "said"),
    [
        (f"{VGG} --step-ms 170 --servers 4", 4, 4, "Rent 4 CPU machines of 16 vCPUs and 25 Gbit/s"),
        (f"{VGG} --step-ms 170 --servers 9", 9, 4, "further machines gain nothing"),
        (f"{VGG} --step-ms 170 --servers 0..9", 4, 4, "with 4 CPU machines of 16 vCPUs"),
        (f"{VGG} --step-ms 170 --servers 1,2", 2, 4, "Use gradsum."),
        (f"{VGG} --step-ms 170 --servers 0 --no-condense", 0, 4, "NCCL. With 4, use gradsum."),
        (f"{VGG} --step-ms 170 --servers 4 --server-vcpus 64", 4, 4, "16 vCPUs would be enough"),
        (f"{VGG} --step-ms 2s --servers 4", 4, 0, "it is limited by the GPU's computation"),
        (f"{BERT} --servers 2", 2, 0, "two training machines sum in one hop"),
        (f"{BERT} --compression bf16 --servers 2", 2, 0, "only two training machines"),
        (f"{BERT} --workers 4 --servers 4 --nccl-step-ms 0.5s", 4, 0, "over NCCL is at most 0."),
    ],
)
def test_the_text_and_the_json_say_what_to_rent(words, count, recommended, said, output):
    found = json.loads(output(f"{words} --json"))["servers"]
    text = output(words)
    assert (found["count"], found["recommended"]) == (count, recommended)
    assert said in join_lines(text)
    assert ("No CPU machine is worth renting." in text) == (recommended == 0)
    assert all(len(line) <= 100 for line in text.splitlines() if "gradsum run" not in line)


def test_small_cpu_machines_are_limited_by_their_cores():
    small = plan(f"{VGG} --step-ms 170 --servers 4 --server-vcpus 4")
    limits = [small.servers.get_row(count).transfer_limited_by for count in range(5)]
    assert limits == ["link", "servers", "servers", "servers", "servers"]
    assert small.gradsum.busy["servers"] == pytest.approx(small.gradsum.busy["link"])
    assert 0.5 < small.servers.get_row(4).share < 0.9
    assert small.gradsum.seconds > 1.1 * plan(f"{VGG} --step-ms 170 --servers 4").gradsum.seconds
    assert (small.servers.recommended, small.servers.recommended_vcpus) == (8, 16)


def test_faster_links_need_more_cores():
    sizes = [plan(f"{VGG} --gbps {gbps} --servers 4").servers.vcpus for gbps in (1, 10, 25, 100)]
    assert sizes == [2, 4, 16, 48]


@pytest.mark.parametrize("vcpus", [1, 2, 7, 16, 32, 96])
def test_a_cpu_machine_has_the_shards_of_the_server_command(vcpus, monkeypatch):
    monkeypatch.setattr(machine_limits, "cores", lambda: vcpus)
    assert build_spare(vcpus).shards == count_shards(None, relay=False)


def test_crossing_hides_at_most_one_forward_pass(output):
    def find_saving(words):
        row = plan(f"{words} --servers 4").servers.get_row(4)
        return row.seconds - row.crossing_seconds

    assert find_saving(f"{BERT} --workers 4") == pytest.approx(0.1 / 3)
    assert find_saving(f"{BERT} --workers 4 --micro-batches 4") == pytest.approx(0.1 / 12)
    assert plan(f"{VGG} --compute-ms 2s --servers 0").servers.rows[0].crossing_seconds == 2
    text = join_lines(output(f"{VGG} --compute-ms 170 --servers 4"))
    assert "to 170 ms at best" in text and "launcher needs --nonblocking" in text
    assert "cross_barrier" not in output("--strategy hsdp --parameters 1B --workers 4 --servers 4")


def test_the_printed_commands_parse(output):
    text = output(f"{VGG} --step-ms 170 --servers 4").replace("$MASTER", "10.0.0.1")
    lines = [line.split()[1:] for line in text.splitlines() if line.startswith("  gradsum ")]
    run, server = map(arguments.parse, lines)
    assert run.words[:4] == ["--nnodes", "4", "--nproc-per-node", "8"]
    assert (server.command, server.shards) == ("server", 0)  # it follows its cores
    assert server.coordinator == "10.0.0.1"
    assert "gradsum server" not in output(f"{BERT} --servers 2")


def test_a_long_range_has_a_table_of_limited_length():
    found = plan(f"{BERT} --workers 1000 --servers 0..10000").servers
    assert len(found.rows) <= 67
    assert 900 < found.recommended == found.count < 1000


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--servers 4 --strategy fsdp2", "--servers does not apply to --strategy fsdp2"),
        ("--servers 4 --strategy zero3", "CPU machines help only ddp, hsdp and zero2"),
        ("--servers 4 --workers 1", "--servers does not apply to --workers 1"),
        ("--server-vcpus 8", "--server-vcpus needs --servers"),
        ("--servers 4 --server-vcpus 0", "--server-vcpus: '0'"),
        ("--servers=-1", "--servers: '-1'"),
        ("--servers 0..99999999999", "--servers: '0..99999999999'"),
        ("--servers 4..2", "an empty range"),
    ],
)
def test_servers_that_make_no_sense_are_refused(words, said, capsys):
    try:
        code = cli.main(["plan", *f"{VGG} {words}".split()])
    except SystemExit as end:
        code = end.code
    out, err = capsys.readouterr()
    assert (code, out) == (2, "")
    assert said in err


def test_the_manual_shows_the_real_output(output):
    section = (DOCS / "reference/planning.md").read_text().partition("\n## CPU machines\n")[2]
    words = section.partition("```bash run\ngradsum plan ")[2].partition("\n")[0]
    picture = section.partition("```picture\n")[2].partition("```")[0]
    assert "Rent 4" in picture
    assert picture in output(words)
