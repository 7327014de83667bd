"""The Makefile, .ci/run and the workflows name the same targets, and these run the right tests."""

import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import tomllib
from types import SimpleNamespace

import pytest

from tests.support import ROOT, quick, stages
from tests.support.pytest_workers import count_workers

CI = SimpleNamespace(**runpy.run_path(str(ROOT / ".ci/stages.py")))
GIB = 1 << 30
MAKEFILE = (ROOT / "Makefile").read_text()
TARGETS = set(re.findall(r"^([a-z][\w-]*):(?!=)", MAKEFILE, re.MULTILINE))


def read_matrix(workflow):
    yaml = pytest.importorskip("yaml")
    (job,) = yaml.safe_load((ROOT / ".github/workflows" / workflow).read_text())["jobs"].values()
    assert job["with"]["target"] == "${{ matrix.target }}"
    return job["strategy"]["matrix"]


def test_the_workflow_has_a_job_for_each_target_of_ci_run():
    commands = [command for step in CI.STEPS for lane in step for command in lane]
    goals = " ".join(re.findall(r"\bmake (.*)", "\n".join(commands), re.MULTILINE)).split()
    preparations = {"bytecode", "device-library", "fake-cuda", ".venv/.installed-frameworks"}
    targets = read_matrix("ci.yml")["target"]
    assert targets == [goal for goal in goals if goal not in preparations]
    assert set(targets) <= TARGETS
    assert targets == list(stages.STAGES)


def test_the_weekly_workflow_runs_all_other_tests():
    weekly = {job["target"] for job in read_matrix("weekly.yml")["include"]}
    tests = {target for target in TARGETS if target.startswith("test")} | {"chaos", "oracle"}
    assert weekly == tests.difference(read_matrix("ci.yml")["target"])
    assert weekly <= TARGETS


def test_the_weekly_parts_of_test_long_leave_nothing_out():
    jobs = read_matrix("weekly.yml")["include"]
    *folders, rest = [job["args"] for job in jobs if job["target"] == "test-long"]
    assert rest.split() == [f"--ignore={folder}" for folder in folders]
    assert all((ROOT / folder).is_dir() for folder in folders)


def test_make_help_names_every_target_for_people():
    helped = set(re.findall(r'@echo "make ([\w-]+)', MAKEFILE))
    assert helped == TARGETS - {"help", "bytecode", "device-library", "fake-cuda"}


def test_make_help_leads_with_at_most_six_targets_and_says_when_to_run_each():
    lines = re.search(r"^help:\n(.*?)^\t@echo$", MAKEFILE, re.MULTILINE | re.DOTALL)[1].splitlines()
    assert 1 <= len(lines) <= 6
    assert all(re.search(r"make [\w-]+ +(to|while|before|after) .*: ", line) for line in lines)


def test_the_readme_of_the_tests_gives_the_target_of_each_folder():
    text = (ROOT / "docs/internals/testing.md").read_text()
    rows = dict(re.findall(r"^\| \[(\w+)/\].*\|(.*)\|$", text, re.MULTILINE))
    assert rows.keys() == {path.name for path in ROOT.glob("tests/[a-z]*") if path.is_dir()}
    for folder, cell in rows.items():
        named = set(re.findall(r"`([\w-]+)`", cell))
        files = [str(file.relative_to(ROOT)) for file in ROOT.glob(f"tests/{folder}/**/test_*.py")]
        assert named <= TARGETS, folder
        if folder != "deploy_real":  # a marker keeps its tests out of all stages
            assert named >= set(map(stages.find_stage, files)), folder


def test_the_stages_name_only_tests_that_exist():
    for start in [*sum(stages.STAGES.values(), []), *stages.LONGEST, *stages.WITH_PAYLOAD_THREADS]:
        path, _, name = start.partition("::")
        assert (ROOT / path).exists(), start
        assert not name or f"def {name}(" in (ROOT / path).read_text(), start


def test_ci_reports_each_stage_and_stops_after_a_failed_step(capsys):
    steps = [[["echo 3 passed", "exit 4", "echo skipped"], ["echo beside"]], [["echo skipped"]]]
    assert CI.run_steps(steps, limit=600) == 4
    out = capsys.readouterr().out
    assert "\nbeside\n" in out and "skipped" not in out and out.endswith("3 passed\n")
    assert re.search(r"^ +\d+ +\d+\.\d\d +4  exit 4$", out, re.MULTILINE)


def test_ci_ends_a_stage_at_its_time_limit():
    assert CI.run_steps([[["sleep 900"]]], limit=0) == 124


@pytest.mark.parametrize(
    ("cores", "gibibytes", "usual", "heavy"),
    [
        (0.5, 2, 1, 1),
        (2, 4, 3, 2),
        (2, 64, 3, 2),
        (4, 64, 6, 4),
        (64, 16, 5, 5),
        (64, 512, 12, 12),
    ],
)
def test_pytest_workers_follow_cores_and_memory(cores, gibibytes, usual, heavy):
    assert count_workers(1.5, cores, gibibytes * GIB) == usual
    assert count_workers(1, cores, gibibytes * GIB) == heavy


def run(*words):
    """Return a command's output, without the options of the make and pytest that run this test."""
    env = {k: v for k, v in os.environ.items() if not k.startswith(("MAKE", "PYTEST_", "ARGS"))}
    return subprocess.check_output(words, cwd=ROOT, env=env, text=True, timeout=900)


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
def test_make_quick_passes_on_its_arguments_and_the_number_of_workers():
    last = run("make", "-n", "quick", "PYTEST_WORKERS=7", "ARGS=tests/sim -k seed").splitlines()[-1]
    assert re.search(r"pytest -p tests.support.quick -n 7 .* tests/sim -k seed$", last)


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
@pytest.mark.parametrize(
    ("words", "versions"),
    [
        ("test-cuda", []),
        ("test-cuda TORCH=2.15.0", ["2.15.0"]),
        ("test-cuda-long", ["2.16.0", "2.15.0"]),
        ("test-torch", ["2.16.0"]),
        ("test-torch-2.15.0", ["2.15.0"]),
        ("oracle", []),
        ("oracle TORCH=2.16.0", ["2.16.0"]),
    ],
)
def test_targets_install_and_test_exact_versions_of_torch(words, versions):
    commands = run("make", "--dry-run", "--always-make", *words.split())
    assert set(re.findall(r"torch===([\d.]+)", commands)) == set(versions)
    tested = re.findall(r"venv-cuda-([\d.]+)/bin/python -m (?:pytest|tests.oracle)", commands)
    assert tested == versions


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
def test_the_oldest_environment_has_the_minimum_of_each_dependency():
    words = shlex.split(run("make", "--dry-run", ".venv-torch-oldest"))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert all(each.replace(">=", "==") in words for each in project["dependencies"])


def test_the_tests_of_the_cuda_build_are_collected_only_on_request():
    others = [f"--ignore={path}" for path in (ROOT / "tests").iterdir() if path.name != "cuda"]
    words = sys.executable, "-m", "pytest", "--collect-only", "-q"
    others.remove(f"--ignore={__file__}")  # pytest fails if it collects nothing
    assert "tests/cuda/" not in run(*words, *others)
    assert "tests/cuda/" in run(*words, "tests/cuda/test_torch.py")


def test_paths_replace_the_quick_selection():
    words = sys.executable, "-m", "pytest", "-p", "tests.support.quick", "--collect-only", "-q"
    found = run(*words, "tests/test_layout.py", "-k", "typed")
    assert re.findall(r"\S+::\S+", found) == ["tests/test_layout.py::test_marked_as_typed"]


def test_the_tests_that_the_quick_selection_names_exist():
    assert all((ROOT / folder).is_dir() for folder in quick.CORES)
    for test in (*quick.JOBS, quick.TOO_SLOW):
        file, name = test.partition("[")[0].split("::")
        assert f"def {name}(" in (ROOT / file).read_text(), test
