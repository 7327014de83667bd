"""``gradsum plan``: the ways to name a model, its compression, and the plot."""

from __future__ import annotations

import json
import sys

import pytest

from gradsum.deploy.plan.models import MODELS
from tests.deploy.plans import build_parsers_once as build_parsers_once
from tests.deploy.plans import plan, print_plan, read_refusal
from tests.scheduler.simulator.profiles import profile

LAYERS = [
    {"name": "größe", "tensors": [20_000_000, 1000], "forward": 0.1, "backward": 0.2},
    {"name": "b", "tensors": ["5000000"], "forward": "0.05", "backward": 0.15},
]
JOBS = [
    "",
    "--workers 4 --workers-per-machine 8 --gbps 25 --step-ms 170 --servers 0..4",
    "--strategy fsdp2 --lora --micro-batches 2",
    "--workers 6 --gbps 5x10,1 --sites 3,3 --site-gbps 2 --compute-ms 150",
]


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path / "mine.json"


def test_the_strategy_is_ddp_by_default_and_the_size_is_required(capsys):
    assert plan("--parameters 1B") == plan("--parameters 1B --strategy ddp --encrypted")
    assert "--parameters --model --profile is required" in read_refusal(capsys, "--workers 2")


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("job", JOBS)
def test_a_name_stands_for_the_size_of_its_model(model, job, capsys):
    parameters = profile(model).nbytes // 4
    by_size = print_plan(capsys, f"--parameters {parameters} {job}")
    assert print_plan(capsys, f"--model {model} {job}") == by_size


def test_vgg_with_four_cpu_machines_gains_a_half():
    words = "--workers 4 --workers-per-machine 8 --gbps 25 --interconnect nvlink --step-ms 170"
    found = plan(f"--model vgg16 --precision fp32 {words} --servers 4")
    assert found.speedup == pytest.approx(1.52, abs=0.01)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_a_profile_gives_the_size_and_the_computation(encoding, file):
    text = json.dumps(LAYERS, indent=1, ensure_ascii=False)
    file.write_text(text, encoding=encoding, newline="\r\n")
    found = plan("--profile mine.json --micro-batches 2")
    by_size = plan("--parameters 25001000 --micro-batches 2 --compute-ms 1s")
    assert found.gradsum.seconds == pytest.approx(by_size.gradsum.seconds)
    assert found.assumptions == by_size.assumptions
    assert plan("--profile mine.json --gbps 1 --nccl-step-ms 3s").missing == ()
    assert plan("--profile mine.json --step-ms 40") == plan("--parameters 25001000 --step-ms 40")


def test_times_of_more_than_a_minute_are_only_proportions(file):
    file.write_text(json.dumps([{"name": "a", "tensors": [10**6], "forward": 30, "backward": 31}]))
    assert plan("--profile mine.json") == plan("--parameters 1M")


def test_a_profile_may_be_tiny(file, capsys):
    file.write_text(json.dumps([{"name": "a", "tensors": [1], "forward": 1e-9, "backward": 0}]))
    assert print_plan(capsys, "--profile mine.json --servers 2").startswith("DDP, 1 parameters")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "mine.json is not JSON"),
        pytest.param("[" * 100_000, "mine.json is not JSON", id="nested"),
        ('[{"name": "größe"}]', "mine.json is not JSON: 'utf-8' codec can't decode"),
        ("{}", "mine.json is not a list of layers"),
        ("[]", "not a list"),
        ("[3]", "layer 0 is not an object"),
        ('[{"name": "a"}]', "mine.json, layer 0 lacks the field 'tensors'"),
        ('[{"tensors": "1000", "forward": 1, "backward": 1}]', "must be a list"),
        ('[{"tensors": 1000, "forward": 1, "backward": 1}]', "must be a list"),
        ('[{"tensors": [[9, 9]], "forward": 1, "backward": 1}]', "element count"),
        ('[{"tensors": [true], "forward": 1, "backward": 1}]', "element count"),
        ('[{"tensors": [1], "forward": NaN, "backward": 1}]', "'forward' must be"),
        ('[{"tensors": [1], "forward": 1, "backward": 1e999}]', "finite number"),
        ('[{"tensors": [-1], "forward": 1, "backward": 1}]', "negative"),
        ('[{"tensors": [1], "forward": 0, "backward": 0}]', "no computation"),
        ('[{"tensors": [], "forward": 1, "backward": 1}]', "no parameters"),
        ('[{"tensors": [1e300], "forward": 1, "backward": 1}]', "more than 100T parameters"),
    ],
)
def test_invalid_profiles_are_refused(text, said, file, capsys):
    file.write_text(text, encoding="latin-1")
    assert said in read_refusal(capsys, "--profile mine.json")


def test_a_missing_profile_is_named(file, capsys):
    assert "cannot read mine.json: No such file" in read_refusal(capsys, "--profile mine.json")


@pytest.mark.parametrize(
    "flag", ["--latency-us", "--frame-us", "--costs", "--cores", "--shards", "--io-threads"]
)
def test_the_options_of_a_simulation_are_unknown(flag, capsys):
    assert f"unrecognized arguments: {flag} 1" in read_refusal(capsys, f"--model gpt2 {flag} 1")


@pytest.mark.parametrize(
    ("words", "gain"),
    [
        ("--precision fp32 --no-condense", 1.0),
        ("--precision fp32", 1.17),
        ("--precision amp", 2.24),
        ("--precision amp --workers 3", 2.3),
        ("--precision bf16", 1.4),
        ("--compression bf16 --no-condense", 2.0),
        ("--compression bf16", 2.83),
        ("--compression int8", 3.94),
    ],
)
def test_the_gain_on_a_slow_link_follows_the_bytes(words, gain):
    job = "--model resnet50 --workers 4 --workers-per-machine 1 --gbps 1 --step-ms 1"
    found = plan(f"{job} {words}")
    assert found.speedup == pytest.approx(gain, rel=0.02)
    assert found.nccl == plan(f"{job} {words} --compression none").nccl
    said = " ".join(found.assumptions)
    assert ("omits the CPU time of compression" in said) == ("--compression" in words)


def test_a_plot_needs_matplotlib(file, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    assert "pip install 'gradsum[plot]'" in read_refusal(capsys, "--model gpt2 --plot a.png")


def test_the_plot_shows_the_table(file, monkeypatch, capsys):
    figure = pytest.importorskip("matplotlib.figure")
    words = "--model vgg16 --workers 4 --gbps 5 --step-ms 170"
    assert "cannot write none/a.png" in read_refusal(capsys, f"{words} --plot none/a.png")
    assert print_plan(capsys, f"{words} --plot a.png") == print_plan(
        capsys, f"{words} --servers 0..4"
    )
    assert file.with_name("a.png").read_bytes().startswith(b"\x89PNG")

    axes = []
    monkeypatch.setattr(figure.Figure, "savefig", lambda self, path: axes.extend(self.axes))
    found = json.loads(print_plan(capsys, f"{words} --plot a.png --json"))
    lines = {line.get_label(): list(line.get_ydata()) for line in axes[0].lines}
    assert lines["gradsum"] == [1e3 * row["seconds"] for row in found["servers"]["rows"]]
    assert lines["NCCL"][0] == 1e3 * found["nccl"]["seconds"]
    assert lines["recommended"] == [1e3 * found["gradsum"]["seconds"]]
