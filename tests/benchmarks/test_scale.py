"""The table, formulas and command line of the scale model. tests/cuda runs its rows."""

from dataclasses import replace

import pytest

from benchmarks import manual
from benchmarks.__main__ import SUITES, parse_arguments, select_rows
from benchmarks.rows import HEADLINES, SCALE_ROWS
from benchmarks.scale import costs, split
from benchmarks.scale.ledger import Ledger
from benchmarks.scale.machines import CORE_SECONDS, MACHINES, Assumed, Machine, Reported
from tests.benchmarks.known_rows import KNOWN_ROWS
from tests.benchmarks.timings import find_row
from tests.deploy.plans import plan


def charge_step(name, kind, system):
    """Return the ledger of a faultless step, and its expected bytes."""
    expected = costs.expect_bytes(MACHINES[name], kind, system)
    ledger = Ledger(costs.list_costs(MACHINES[name], kind), expected)
    for charge, nbytes in expected.items():
        ledger.add_charge(charge, nbytes)
    return ledger, expected


def format_rate(rate):
    if rate is None:
        return "-"
    return {Reported: "{:g} R", Assumed: "{:g} A"}[type(rate)].format(rate)


def test_the_manual_has_each_rate_with_its_source():
    page = (manual.ROOT / "benchmarks/README.md").read_text("utf-8")
    for name, it in MACHINES.items():
        rates = " | ".join(map(format_rate, (it.link, it.nccl, it.bus, it.local, it.compute)))
        assert f"| `{name}` | {it.gpus} | {it.vcpus} | {rates} |" in page
    for seconds in CORE_SECONDS.values():
        assert f"| {seconds:.2f} |" in page


def test_the_hosts_rates_are_those_of_published_rows():
    def read_median(name, quantity):
        job = KNOWN_ROWS[name]["contenders"]["gradsum"][0]
        median = job["spread"][quantity]["median"]
        if quantity.endswith("_cpu"):
            return 1e9 * median / job["spec"]["nbytes"] / job["spec"].get("workers", 2)
        return median

    published = {
        "changed gather": read_median("shards-host", "changed"),
        "repeated gather": read_median("shards-host", "repeated"),
        "scatter": read_median("shards-host", "scatter"),
        "hop": read_median("real-2+0-10g", "workers_cpu"),  # the job of hop-cpu, on a slower link
        "send": read_median("amp-cpu", "workers_cpu"),
        "serve": read_median("amp-cpu", "servers_cpu"),
        "send locally": read_median("shm", "workers_cpu"),
        "serve locally": read_median("shm", "servers_cpu"),
    }
    for name, seconds in CORE_SECONDS.items():  # the machine's speed varies by 1.4 times
        assert seconds >= published[name] / 1.4, f"{name} has become slower than the model says"


@pytest.mark.parametrize(
    ("case", "seconds"),
    [
        ("4x40 fsdp nccl", {"link": 48 * 7 / 8 / 4.78}),
        ("4x40 lora nccl", {"link": 32 * 7 / 8 / 4.78}),
        ("azure fsdp1 nccl", {"gpu": 0.53, "link": 48 * 15 / 16 / (25.5 / 8)}),
        ("8x25 ddp nccl", {"link": 32 / 2.99}),
        ("4x40 ddp nccl", {"link": 32 * 1.5 / 7}),
        ("4x40 hsdp nccl", {"link": 16 / 4.78, "local": 36 / 7}),
        ("1x10 fsdp gradsum", {"down": 32 / 12, "host": 16 * 1.73 / 2.3, "up": 2}),
        ("4x40 fsdp gradsum", {"down": 0.8, "host": 4 * 1.73 / 2.3, "up": 0.6, "local": 36 / 7}),
        ("1x10 ddp gradsum", {"down": 32 / 12, "host": 32 * 1.05 / 2, "up": 32 / 12}),
        ("8x25 ddp gradsum", {"down": 0.4, "host": 4 * 1.05 / 2, "up": 0.4, "local": 0.28}),
        (
            "8x25 zero2 gradsum",
            {"down": 1.7, "host": 4.2, "up": 1.7, "local": 0.07, "servers": 1.12, "relay": 2.74},
        ),
    ],
)
def test_the_busy_times_are_those_of_the_full_size(case, seconds):
    ledger, _ = charge_step(*case.split())
    expected = dict.fromkeys(costs.RESOURCES, 0) | {"gpu": 5} | seconds
    assert ledger.sum_busy_times() == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("kind", ["ddp", "hsdp", "zero2"])
@pytest.mark.parametrize("name", MACHINES)
def test_the_planner_has_the_path_and_the_hosts_time_of_the_model(name, kind):
    machine = MACHINES[name]
    words = f"--strategy {kind} --parameters 8B --memory 128GiB --vcpus {machine.vcpus}"
    planned = plan(f"{words} --workers-per-machine {machine.gpus}").gradsum.busy
    busy = charge_step(name, kind, "gradsum")[0].sum_busy_times()
    for resource in ("host", "servers", "relay"):
        assert planned[resource] == pytest.approx(busy[resource], rel=0.03), resource


@pytest.mark.parametrize(("threads", "gain"), [(0, 1), (2, 2), (3, 2.3)])
def test_the_small_machine_has_the_threads_that_gradsum_gives_it(monkeypatch, threads, gain):
    def count_threads(settings, *, is_worker):
        assert is_worker and settings.carries_shards
        assert (settings.local_size, costs.machine_limits.cores()) == (1, 4)
        return threads

    monkeypatch.setattr(costs.payload_threads, "count_payload_threads", count_threads)
    assert costs.list_costs(MACHINES["1x2.5"], "fsdp")["scatter"] == ("host", 0.73 / gain)


@pytest.mark.parametrize("system", ["gradsum", "nccl"])
@pytest.mark.parametrize("kind", costs.KINDS)
def test_a_charge_that_misses_bytes_or_sees_too_many_is_a_fault(kind, system):
    ledger, expected = charge_step("4x40", kind, system)
    assert not list(ledger.list_faults())
    for charge, nbytes in (+expected).items():
        for share, text in (0, "never fired"), (0.9, "saw"), (2, "saw"):
            ledger.seen[charge] = int(share * nbytes)
            (fault,) = ledger.list_faults()
            assert fault.startswith(f"the charge {charge!r} {text}")
        ledger.seen[charge] = nbytes


def test_each_modeled_headline_has_a_row_without_a_gain_from_threads():
    modeled = [name for name in HEADLINES if name.startswith("scale-")]
    assert len(modeled) == 8
    for name in modeled:
        row = find_row(name.replace("scale-", "serial-"))
        for label, usual in find_row(name).contenders.items():
            machine = replace(dict(usual.options)["machine"], threaded=0)
            assert row.contenders[label] == usual.with_options(machine=machine)


@pytest.mark.parametrize("kind", costs.KINDS)
@pytest.mark.parametrize("name", MACHINES)
def test_threads_that_divide_nothing_cost_what_no_threads_do(monkeypatch, name, kind):
    serial = costs.list_costs(replace(MACHINES[name], threaded=0), kind)
    assert serial != costs.list_costs(replace(MACHINES[name], threads=3), kind)
    monkeypatch.setattr(costs.payload_threads, "share_cores", lambda *_: 0)
    assert serial == costs.list_costs(replace(MACHINES[name], threads=0), kind)


def calculate_split_step(name, kind, encrypts):
    """Return the busy seconds of each resource."""
    expected = split.expect_bytes(MACHINES[name], kind, encrypts=encrypts)
    ledger = Ledger(split.list_costs(MACHINES[name]), expected)
    for charge, nbytes in expected.items():
        ledger.add_charge(charge, nbytes)
    return ledger.sum_busy_times()


@pytest.mark.parametrize("name", ["1x10", "4x40", "8x25", "8x100"])
def test_the_manual_has_what_encryption_costs_split_models(name):
    page = (manual.RESULTS.parent / "reference/measurements.md").read_text("utf-8")
    plain, ours = (calculate_split_step(name, "experts", each) for each in (False, True))
    link, host = 0.71 * plain["link"], ours["down"] + ours["host"] + ours["up"]
    step, best, worst = (5 + each for each in (plain["link"], max(link, host), link + host))
    cells = f"{step:.1f} s | {link:.1f} s | {host:.1f} s | {best:.1f} to {worst:.1f} s"
    assert f"| `{name}` | {cells} | {step / worst:.2f} to {step / best:.2f} |" in page
    assert calculate_split_step(name, "pipeline", True)["host"] < 0.1


def test_the_rows_belong_to_the_suite_cuda():
    patterns = ["scale-*", "zero2-*", "serial-*", "split-*"]
    assert select_rows(parse_arguments(["cuda", *patterns])) == list(SCALE_ROWS)
    assert not any(row in SCALE_ROWS for row in SUITES["paper"][1])


@pytest.mark.parametrize(
    ("text", "machine"),
    [
        ("azure", MACHINES["azure"]),
        ("4x40,link=100, compute=2.5", replace(MACHINES["4x40"], link=100, compute=2.5)),
        ("4x40,vcpus=8", replace(MACHINES["4x40"], vcpus=8, threads=None)),
        ("8x25,threaded=0", replace(MACHINES["8x25"], threaded=0)),
        ("gpus=1,vcpus=8,link=16,bus=12,threads=0", Machine(1, 8, 16, 12, threads=0)),
    ],
)
def test_the_command_line_gives_another_machine(text, machine):
    rows = select_rows(parse_arguments(["cuda", "--machine", text, "--kind=ddp", "--kind=zero3"]))
    assert [row.name for row in rows] == ["scale-custom-ddp", "scale-custom-zero3"]
    for spec in rows[0].contenders.values():
        assert dict(spec.options) == {"machine": machine, "kind": "ddp"}
        assert spec.timed_mbit == pytest.approx(machine.link / 2.543, rel=1e-3)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--machine=", "no machine ''"),
        ("--machine=4x41", "no machine '4x41'; choose from 1x2.5, "),
        ("--machine=4x40,speed=1", "no field 'speed'; choose from gpus, "),
        ("--machine=4x40,link=0", "link must be a number of Gbit/s from 1 to 800, not '0'"),
        ("--machine=4x40,bus=nan", "bus must be a number of GB/s"),
        ("--machine=4x40,threaded=1.6", "threaded must be a share from 0 to 1, not '1.6'"),
        ("--machine=4x40,link", "link must be"),
        ("--machine=4x40,gpus=2.5", "gpus must be a whole number"),
        ("--machine=4x40,link=1,link=2", "link is given twice"),
        ("--machine=4x40,vcpus=2", "each of 4 GPUs needs one"),
        ("--machine=gpus=1,link=10", "add vcpus, bus, or begin with a machine"),
        ("--machine=1x10,gpus=2", "several GPUs need local"),
        ("--machine=4x40 --kind=zero4", "invalid choice: 'zero4'"),
        ("--machine=4x40 --resume", "takes neither rows nor --resume"),
        ("--kind=ddp", "--kind needs --machine"),
    ],
)
def test_a_bad_machine_is_refused(capsys, words, message):
    with pytest.raises(SystemExit, match="2"):
        parse_arguments(["cuda", *words.split()])
    assert message in capsys.readouterr().err
