"""``gradsum plan``: its formulas, its advice, and what it refuses."""

from __future__ import annotations

import itertools
import json
import math
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from gradsum.config import load
from gradsum.deploy.cli import arguments
from gradsum.deploy.plan.estimator import collective_times
from gradsum.deploy.plan.estimator.collective_times import STRATEGIES
from gradsum.deploy.plan.estimator.step_times import list_zero2_steps, time_one_machine
from tests.benchmarks.known_rows import KNOWN_ROWS
from tests.deploy.plans import build_parsers_once as build_parsers_once
from tests.deploy.plans import plan, print_plan, read_refusal

ROOT = Path(__file__).parents[2]
FSDP = "--strategy fsdp2 --parameters 8B"
AZURE = "--strategy fsdp1 --parameters 7.6B --workers-per-machine 8 --gbps 40 --step-ms 0.5s"


def read_published_rows():
    for row in KNOWN_ROWS.values():
        # test_plan_servers.py has the rows of VGG-16.
        if row["name"].startswith("scale-") and not row["name"].startswith("scale-vgg"):
            job = row["contenders"]["gradsum"][0]
            busy = {name: spread["median"] for name, spread in job["spread"].items()}
            yield {**job["spec"]["options"], "seconds": row["seconds"], "busy": busy}


PUBLISHED = list(read_published_rows())
FURTHER = json.loads((ROOT / "tests/benchmarks/further-machines.json").read_text())["rows"]


def describe_row(row, *, knows_rates=True):
    """Return the options for a row of the scale model, with or without its inner rates."""
    machine = row["machine"]
    strategy = {"fsdp": "fsdp2", "lora": "fsdp2 --lora"}.get(row["kind"], row["kind"])
    words = f"--strategy {strategy} --parameters 8B --memory 128GiB --gbps {machine['link']}"
    words += f" --workers-per-machine {machine['gpus']} --vcpus {machine['vcpus']}"
    if machine["nccl"]:
        words += f" --nccl-gbps {machine['nccl']}"
    local = machine["local"] or 10
    if knows_rates:
        words += f" --bus {machine['bus']} --interconnect {local}"
        return f"{words} --compute-ms {machine['compute']}s"
    interconnect = "nvlink" if local > 64 else "pcie"
    # A user would time a step on one machine, which includes NCCL's calls within it.
    inputs = plan(describe_row(row)).inputs
    step = time_one_machine(inputs.machines, inputs.training, machine["compute"])
    return f"{words} --interconnect {interconnect} --step-ms {step}s"


def plan_row(row, **options):
    """Return the plan for the path that a row was measured on, which may have been the servers."""
    words = describe_row(row, **options)
    if not row.get("busy", {}).get("servers_s"):
        return plan(words)
    with patch.object(collective_times, "takes_one_hop", return_value=False):
        return plan(words)


def find_errors(row, **options):
    found = plan_row(row, **options)
    seconds = row["seconds"]
    return found.gradsum.seconds / seconds["gradsum"] - 1, found.nccl.seconds / seconds["NCCL"] - 1


def name_row(row):
    return f"{row['machine']['gpus']}x{row['machine']['link']:g}-{row['kind']}"


@pytest.mark.parametrize("row", PUBLISHED + FURTHER, ids=name_row)
def test_both_steps_are_within_a_quarter_of_the_scale_model(row):
    assert max(map(abs, find_errors(row))) <= 0.25


@pytest.mark.parametrize("row", PUBLISHED, ids=name_row)
def test_the_default_rates_suffice_for_the_published_rows(row):
    assert max(map(abs, find_errors(row, knows_rates=False))) <= 0.25


@pytest.mark.parametrize("row", PUBLISHED, ids=name_row)
def test_each_resource_is_as_busy_as_in_the_scale_model(row):
    for resource, seconds in plan_row(row).gradsum.busy.items():
        assert seconds == pytest.approx(row["busy"][f"{resource}_s"], rel=0.1, abs=0.05), resource


def test_the_manual_has_the_further_machines():
    assert len(PUBLISHED) >= 19
    published = [row["machine"] for row in PUBLISHED]
    assert not any(row["machine"] in published for row in FURTHER)
    assert len({str(row["machine"]) for row in FURTHER}) >= 3
    page = (ROOT / "benchmarks/README.md").read_text()
    for row in FURTHER:
        found = plan_row(row)
        seconds = row["seconds"]
        times = seconds["gradsum"], found.gradsum.seconds, seconds["NCCL"], found.nccl.seconds
        line = "".join(f"| {each:.2f} s " for each in times)
        assert f"| `{row['kind']}` {line}|" in page


def test_the_reported_benchmark_on_azure():
    """Its steps take 0.5 s on one machine, 13.2 s on two and 14.0 s on eight."""
    two = plan(f"{AZURE} --nccl-gbps 25.5")
    eight = plan(f"{AZURE} --nccl-gbps 25.5 --workers 8")
    assert two.inputs.interconnect == "nvlink", "PCIe could not carry the step on one machine"
    assert two.nccl.seconds == pytest.approx(13.2, rel=0.05)
    assert eight.nccl.seconds == pytest.approx(14.0, rel=0.05)
    assert 3.3 < two.speedup < 4.5
    assert two.gradsum.seconds < eight.gradsum.seconds < 2 * two.gradsum.seconds
    measured = plan(f"{AZURE} --nccl-step-ms 13.2s")
    assert measured.gradsum == two.gradsum
    assert (measured.nccl.seconds, measured.nccl.busy) == (13.2, None)
    assert measured.speedup == 13.2 / two.gradsum.seconds


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("interconnect", ["pcie", "nvlink", "7"])
def test_a_step_on_one_machine_contains_nccls_calls(strategy, interconnect):
    words = f"--strategy {strategy} --parameters 8B --interconnect {interconnect} --step-ms 12s"
    found = plan(f"{words} --micro-batches 2 --workers 1")
    assert found.nccl.seconds == found.gradsum.seconds == pytest.approx(12)
    assert 0 < found.inputs.training.compute < 12
    assert (found.advice, found.cache, found.nccl.busy["link"]) == ("nccl", None, 0)
    assert plan(f"{words} --workers-per-machine 1").inputs.training.compute == pytest.approx(12)


def find_share_of_bytes(words):
    """Return gradsum's bytes as a share of a ring's, with one GPU on each machine."""
    found = plan(f"--parameters 8B --workers-per-machine 1 --memory 256G {words}")
    return found.gradsum.busy["link"] / found.nccl.busy["link"]


@pytest.mark.parametrize(
    ("words", "measured"),
    [
        ("--strategy fsdp2", 0.267),  # ring-fsdp
        ("--strategy fsdp2 --workers 4", 0.268),
        ("--strategy fsdp2 --lora 2.7%", 0.015),  # ring-lora
        ("--strategy fsdp2 --micro-batches 4", 1 / 4.11),  # bytes-accum
        ("--strategy fsdp2 --precision amp", 1 / 5.06),  # bytes-float32
        ("--strategy fsdp2 --gather-cache-bytes 4e9", 0.60),  # a trial with a quarter cached
        ("--strategy fsdp2 --gather-cache-bytes 4e9 --lora", 0.54),
        ("--strategy fsdp2 --no-condense", 1),
        ("--strategy ddp", 0.353),  # hop-cpu
        ("--strategy ddp --workers 4", 0.458),  # ring-ddp
        ("--strategy ddp --workers 3", 0.447),  # ring-ddp-last
        ("--strategy ddp --precision bf16", 0.71),
        ("--strategy ddp --precision fp32", 27.3 / 32),
    ],
)
def test_the_bytes_are_those_of_real_jobs(words, measured):
    assert find_share_of_bytes(words) == pytest.approx(measured, rel=0.05)


@pytest.mark.parametrize(
    ("words", "takes_one_hop"),
    [
        ("--strategy ddp", True),
        ("--strategy hsdp", True),
        ("--strategy zero2 --workers-per-machine 1", True),
        ("--strategy ddp --servers 2", True),
        ("--strategy zero2", False),
        ("--strategy ddp --workers 3", False),
        ("--strategy ddp --compression int8", False),
        ("--strategy ddp --sites 1,1 --site-gbps 1", False),
    ],
)
def test_the_servers_are_idle_where_sums_take_one_hop(words, takes_one_hop):
    found = plan(f"--parameters 8B {words}")
    assert (found.gradsum.busy["servers"] == 0) == takes_one_hop
    assert any("directly to each other" in line for line in found.assumptions) == takes_one_hop


def test_one_hop_puts_one_push_on_each_link_of_its_way():
    job = "--parameters 8B --workers-per-machine 1"
    found = plan(f"{job} --gbps 10,1 --spare-gbps 10")
    loads = [(link.kind, link.share, round(link.copies, 2)) for link in found.network.links]
    assert loads == [("machine", 0, 0.35), ("machine", 0, 0.35), ("spare", 0, 0)]
    assert found.gradsum == plan(f"{job} --gbps 1").gradsum
    sites = plan(f"{job} --gbps 10 --sites 1,1 --site-gbps 1")
    assert sites.network.without_site_seconds == pytest.approx(found.gradsum.seconds)


def test_only_ddp_sums_once_for_all_micro_batches():
    for strategy, factor in {"ddp": 1, "hsdp": 4, "fsdp2": 4, "zero2": 3}.items():
        words = f"--strategy {strategy} --parameters 8B --workers-per-machine 1 --micro-batches"
        one = plan(f"{words} 1").nccl.busy
        four = plan(f"{words} 4").nccl.busy
        assert four["link"] == pytest.approx(factor * one["link"]), strategy
        assert four["gpu"] == pytest.approx(4 * one["gpu"])


def test_float32_doubles_nccls_bytes():
    link = plan(FSDP).nccl.busy["link"]
    assert plan(f"{FSDP} --precision fp32").nccl.busy["link"] == pytest.approx(2 * link)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_no_step_is_shorter_than_a_resource_or_gains_from_a_slower_link(strategy):
    jobs = "", "--lora", "--precision fp32 --micro-batches 3", "--no-condense"
    machines = "--workers-per-machine 1 --vcpus 1 --memory 1G", "--workers 64 --interconnect nvlink"
    for job, machine, size in itertools.product(jobs, machines, ("100K", "8B", "100T")):
        words = f"--strategy {strategy} --parameters {size} {job} {machine} --gbps"
        slow = plan(f"{words} 0.1")
        fast = plan(f"{words} 400")
        assert slow.gradsum.seconds >= fast.gradsum.seconds
        assert slow.nccl.seconds >= fast.nccl.seconds
        for step in (slow.gradsum, slow.nccl, fast.gradsum, fast.nccl):
            assert math.isfinite(step.seconds)
            busy = step.busy | {"host": step.busy["host"] / 2}  # FSDP2 has two such threads
            assert step.seconds >= 0.999 * max(busy.values()), words


@pytest.mark.parametrize(
    ("memory", "share", "flags", "said"),
    [
        ("64GiB", 1, "", "fits: 14.9 GiB of weights, in a limit of 16.0 GiB"),
        ("48GiB", 1, "--gather-cache-bytes 19GiB", "(the default is 12.0 GiB)"),
        ("32GiB", 1, "--gather-cache-bytes 16GiB", "needs --gather-cache-bytes"),
        ("16GiB", 2**32 / 16e9, "", "does not fit: its limit of 4.0 GiB holds 26% of 14.9 GiB"),
    ],
)
def test_the_cache_is_raised_only_if_the_model_then_fits(memory, share, flags, said, capsys):
    found = plan(f"{FSDP} --memory {memory}")
    assert (found.cache.share, found.cache.fits) == (share, share == 1)
    assert found.flags == tuple(flags.split())
    assert said in " ".join(print_plan(capsys, f"{FSDP} --memory {memory}").split())


@pytest.mark.parametrize(
    ("words", "settings"),
    [
        (f"{FSDP} --memory 33G", {"collectives": "all", "gather_cache_bytes": 33 << 29}),
        ("--strategy zero2 --parameters 8B --no-condense", {"condense": False}),
        ("--strategy ddp --parameters 1B --workers 3", {"divide_last": True}),
        ("--strategy ddp --parameters 1B", {"divide_last": True, "collectives": "all"}),
    ],
)
def test_gradsum_run_accepts_the_printed_command(words, settings, capsys):
    lines = print_plan(capsys, f"{words} --gbps 1 --nccl-step-ms 10min").splitlines()
    (command,) = (line.split() for line in lines if line.startswith("  gradsum run "))
    assert any("--compare-all" in line and "--verify" in line for line in lines)
    args = arguments.parse(["run", "--compare-all", "--verify", *command[2:]])
    assert args.words[::2] == [
        "--nnodes",
        "--nproc-per-node",
        "--node-rank",
        "--master-addr",
        "train.py",
    ]
    loaded = load(vars(args), {})
    assert {name: getattr(loaded, name) for name in settings} == settings


def test_compression_needs_a_call_in_the_script_and_cannot_be_verified(capsys):
    text = print_plan(capsys, "--parameters 1B --gbps 1 --compression int8")
    assert "gradsum run --local group --keys" in text
    assert 'gradsum.torch.attach(model, compression="int8")' in text
    assert "--verify" not in text


@pytest.mark.parametrize(
    ("words", "limit", "advice"),
    [
        (f"{FSDP} --gbps 1", "link", "Use gradsum."),
        (f"{FSDP} --gbps 100 --interconnect nvlink", "gpu", "Stay with NCCL, since gradsum would"),
        (f"{FSDP} --workers-per-machine 1 --vcpus 2", "host", "gradsum would be slower"),
        (f"{FSDP} --interconnect 2", "local", "Stay with NCCL"),
        (f"{FSDP} --workers 1", "gpu", "On one machine"),
    ],
)
def test_the_text_and_the_json_give_the_limit_and_the_advice(words, limit, advice, capsys):
    found = json.loads(print_plan(capsys, f"{words} --json"))
    text = print_plan(capsys, words)
    assert found["gradsum"]["limited_by"] == limit
    assert found["advice"] == ("gradsum" if advice.startswith("Use") else "nccl")
    assert advice in text
    assert f"speedup  {found['nccl']['seconds'] / found['gradsum']['seconds']:.2f}\n" in text
    assert all(line in " ".join(text.split()) for line in found["assumptions"])
    assert "--bus 10" in found["assumptions"][0] and "--precision bf16" in found["assumptions"][0]


@pytest.mark.parametrize(
    ("flag", "value", "spellings"),
    [
        ("--parameters", 8 * 10**9, "8B|8b|8 B|8e9|8_000_000_000|8,000,000,000|8000M|8 billion"),
        ("--parameters", 7_600_000_000, "7.6B|0.0076T"),
        ("--gbps", (25,), "25|25Gbit|25 Gbit/s|25gbps|25G|25Gb/s|25GbE|25000Mbit|2.5e1"),
        ("--step-ms", 500, "500|500ms|500 ms|0.5s|.5S"),
        ("--memory", 192 << 30, "192GiB|192G|192 GB|192gb"),
        ("--lora", (42_000_000, 0), "42M|4.2e7"),
        ("--lora", (0, 0.01), "1%|1 %"),
        ("--interconnect", "nvlink", "NVLink"),
        ("--interconnect", 12, "12|12GB/s"),
        ("--strategy", "zero3", "ZeRO3|ZeRO-3|zero_3|ZeRO 3"),
        ("--strategy", "fsdp2", "FSDP-2"),
        ("--precision", "bf16", "BF16|bfloat16|torch.bfloat16"),
        ("--precision", "fp32", "FP32|float32"),
        ("--precision", "amp-fp16", "AMP_FP16|amp-float16"),
    ],
)
def test_values_are_read_as_people_type_them(flag, value, spellings):
    for text in spellings.split("|"):
        args = arguments.parse(["plan", *FSDP.split(), flag, text])
        assert getattr(args, flag[2:].replace("-", "_")) == value, text


NUMBERS = "parameters lora micro-batches vcpus memory interconnect bus compute-ms step-ms"
NUMBERS += " nccl-step-ms nccl-gbps gbps workers workers-per-machine"


@pytest.mark.parametrize("name", NUMBERS.split())
def test_a_bad_number_is_named_with_its_flag(name, capsys):
    for text in ("nan", "inf", "0", "-1", "1e+30", "1e999", "many", "9" * 5000):
        said = read_refusal(capsys, f"{FSDP} --{name}={text}")
        assert f"--{name}" in said and text in said


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--parameters 8", "'8'"),
        ("--parameters 8GB", "'8GB'"),
        ("--memory 192", "with a unit"),
        ("--gbps 3GB/s", "'3GB/s'"),
        ("--gbps 10,1,1", "--gbps has 3 rates for 2 --workers"),
        ("--lora 16", "'16'"),
        ("--lora 100%", "'100%'"),
        ("--lora 9B", "--lora 9,000,000,000 is not less than the model's 8,000,000,000"),
        ("--vcpus 3", "--vcpus 3 is less than one for each of 4 GPUs"),
        ("--gather-cache-bytes 200G", "200GiB is more than --memory 192GiB"),
        ("--gather-cache-bytes 2G --no-condense", "cannot be combined with --no-condense"),
        ("--gather-cache-bytes 2G --strategy hsdp", "--gather-cache-bytes does not apply"),
        ("--nccl-gbps 5 --nccl-step-ms 9s", "cannot be combined"),
        ("--nccl-step-ms 9s --workers 1", "--nccl-step-ms does not apply to --workers 1"),
        ("--nccl-step-ms 13.2 --step-ms 5s", "--nccl-step-ms 13.2 is less than --step-ms 5000"),
        ("--step-ms 5s --compute-ms 5s", "cannot be combined"),
        ("--step-ms 5", "--step-ms 5 is too short"),
        ("--step-ms 500 --interconnect pcie", "more than --interconnect pcie has"),
        ("--step-ms 5s --interconnect 7", "--step-ms 5000 is less than the 5143 ms"),
        ("--divide-last", "--divide-last does not apply to --strategy fsdp2"),
        ("--model gpt2", "--model: not allowed with argument --parameters"),
        ("--compression int8", "--compression does not apply to --strategy fsdp2"),
        ("--sites 1,1 --site-gbps 1", "--sites does not apply to --strategy fsdp2"),
        ("--spare-gbps 1", "--spare-gbps does not apply to --strategy fsdp2"),
        ("--plot a.png", "--plot does not apply to --strategy fsdp2"),
        ("--strategy fsdp", "'fsdp2'"),
        ("--strategy FSDP", "may mean 'fsdp2', for fully_shard(), or 'fsdp1'"),
        ("--strategy ZeRO-1", "give 'zero2'"),
        ("--precision fp16", "may mean 'amp-fp16'"),
        ("--precision int8", "'int8'"),
    ],
)
def test_contradictions_are_refused(words, said, capsys):
    assert said in read_refusal(capsys, f"{FSDP} {words}")


def run_with_imports(words):
    """Return a new process's stderr, which has a line for each module when it is imported."""
    command = [sys.executable, "-X", "importtime", "-m", "gradsum", "plan", *words.split()]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stderr


def test_it_imports_nothing_slow():
    imported = {line.rpartition("|")[2].strip() for line in run_with_imports(FSDP).splitlines()}
    assert "gradsum.deploy.plan.estimator.step_times" in imported
    assert not imported & {"torch", "numpy", "matplotlib", "tests", "benchmarks"}


def test_the_manual_shows_the_real_output(capsys):
    page = (ROOT / "docs/will-it-help.md").read_text()
    words = page.partition("```bash run\ngradsum plan ")[2].partition("\n")[0]
    picture = page.partition("```picture\n")[2].partition("```")[0]
    assert "speedup" in picture
    assert print_plan(capsys, words).startswith(picture)


EIGHT = "--workers-per-machine 8 --interconnect nvlink"
RESNET = f"--strategy ddp --parameters 25.6M {EIGHT} --nccl-step-ms 200"


@pytest.mark.parametrize(
    ("words", "missing", "said"),
    [
        ("--gbps 100", ["--step-ms"], "time a step on one machine, and pass --step-ms."),
        ("--step-ms 20", ["--gbps"], "and pass --gbps."),
        ("", ["--step-ms", "--gbps"], "pass --step-ms; and measure the link"),
        ("--gbps 100 --step-ms 197", [], "Stay with NCCL"),
        ("--gbps 100 --step-ms 20", [], "Use gradsum."),
        ("--gbps 1 --step-ms 100", ["--gbps"], "could not carry NCCL's bytes"),
        ("--gbps 100 --interconnect 0.5", [], "gradsum would be slower"),  # with any computation
    ],
)
def test_a_measured_step_is_not_compared_with_guesses(words, missing, said, capsys):
    text = " ".join(print_plan(capsys, f"{RESNET} {words}").split())
    found = json.loads(print_plan(capsys, f"{RESNET} {words} --json"))
    assert said in text
    assert found["missing"] == missing and found["advice"] in ("gradsum", "nccl")
    assert ("No advice yet" in text) == ("rests on a guess" in text) == bool(missing)
    assert not missing or ("Use gradsum" not in text and "Stay with" not in text)


def test_a_step_that_no_gpu_could_take_is_pointed_out(capsys):
    words = "--strategy ddp --parameters 1.5B --workers-per-machine 1 --step-ms"
    text = " ".join(print_plan(capsys, f"{words} 20").split())
    assert "Check --step-ms: 20 ms is too short" in text and "write 20s" in text
    assert plan(f"{words} 20s").warnings == plan(AZURE).warnings == ()


@pytest.mark.parametrize(("bandwidth", "seconds"), [(60, 0.268), (125, 0.134)])
def test_the_bus_bandwidth_is_that_of_nccl_tests(bandwidth, seconds):
    """Its issue 22 reports these times for 1 GiB on 16 GPUs, with a ring and with a tree."""
    words = f"--strategy ddp --precision fp32 --parameters {2**28} {EIGHT} --gbps 100"
    found = plan(f"{words} --compute-ms 1 --nccl-gbps {bandwidth}")
    assert found.nccl.seconds == pytest.approx(seconds, rel=0.05)


def test_no_ring_is_faster_than_its_link():
    assert plan(f"{FSDP} --nccl-gbps 50").nccl == plan(FSDP).nccl


def read_zero2_rows():
    for row in KNOWN_ROWS.values():
        if row["name"].startswith("zero2-"):
            options = row["contenders"]["gradsum"][0]["spec"]["options"]
            yield pytest.param({**options, "seconds": row["seconds"]}, id=row["name"])


@pytest.mark.parametrize("row", list(read_zero2_rows()))
def test_the_other_paths_of_zero_2_are_within_a_tenth_of_the_scale_model(row):
    inputs = plan(describe_row(row)).inputs
    seconds = list_zero2_steps(inputs.machines, inputs.training)[row["sums"]]
    assert seconds == pytest.approx(row["seconds"]["gradsum"], rel=0.1)


def test_zero_2_gets_the_fastest_command_and_keeps_its_fields(capsys):
    words = f"--strategy zero2 --parameters 8B {EIGHT} --gbps 25 --compute-ms 5s"
    found = json.loads(print_plan(capsys, f"{words} --json"))
    mixture, group = found["better"]
    assert (found["flags"], found["advice"]) == ([], "nccl")
    assert mixture["flags"] == ["--compare"]
    assert group["flags"] == ["--local", "group"]
    assert found["speedup"] < group["speedup"] < mixture["speedup"]
    assert (mixture["encrypts_gradients"], group["encrypts_gradients"]) == (False, True)
    text = print_plan(capsys, words)
    assert "Use gradsum." in text and "gradsum run --compare --keys" in text
    assert "does not encrypt gradients" in text


def test_no_command_is_offered_that_would_not_be_faster():
    (mixture,) = plan("--strategy zero2 --parameters 8B --interconnect 7").better
    assert mixture.sums == "nccl", "on PCIe, --local group is slower than the relay"
    measured = plan("--strategy zero2 --parameters 8B --gbps 40 --step-ms 5s --nccl-step-ms 13.2s")
    assert "group" not in [variant.sums for variant in measured.better]
    assert plan(FSDP).better == plan("--strategy zero2 --parameters 8B --workers 1").better == ()
