"""Divides the tests among the Makefile's targets, and gives pytest the option ``--stages``."""

import os

import pytest

from tests.support import ROOT

STAGES = {
    "test": [
        "tests/",
        "tests/e2e/test_examples.py::test_digits_two_workers_equal_one_process_bit_for_bit",
    ],
    "test-jobs": [
        "tests/chaos/",
        "tests/combinations/",
        "tests/deploy/",
        "tests/e2e/",
        "tests/frameworks/",
        "tests/harness/",
        "tests/nodes/",
        "tests/platforms/",
        "tests/promises/test_results.py",
        "tests/samples/",
        "tests/sim/",
        "tests/test_docs.py::test_every_block_of_the_page_runs",
    ],
    "test-cuda": ["tests/cuda/"],
    "test-device": ["tests/device/"],
}
"""The beginnings of test IDs. The longest match decides, so each test is in exactly one stage."""

WITH_PAYLOAD_THREADS = (
    "tests/chaos/",
    "tests/e2e/test_bad_input.py",
    "tests/e2e/test_capture.py",
    "tests/e2e/test_junk.py",
    "tests/e2e/test_lost_members.py",
    "tests/e2e/test_restarts.py",
    "tests/frameworks/",
    "tests/nodes/",
    "tests/sim/",
)
"""Users' machines have payload threads, which two cores would not start."""

LONGEST = (
    "tests/e2e/test_scenarios.py",
    "tests/combinations/",
    "tests/test_docs.py",
    "tests/nodes/test_trainer.py",
    "tests/nodes/test_run.py",
    "tests/sim/test_mutants.py",
    "tests/oracle/",
    "tests/worker/model_parallel/test_moe_shard.py",
    "tests/device/test_two_machines.py",
    "tests/cuda/test_replicas.py",
    "tests/cuda/test_groups.py",
    "tests/cuda/test_rules.py",
    "tests/cuda/test_torch.py",
)
"""Started first under xdist, so that no worker is left with a long file at the end."""

_STAGE_OF = {start: stage for stage, starts in STAGES.items() for start in starts}


def find_stage(test):
    """Return the stage of a test ID or of a file."""
    return _STAGE_OF[max(filter(test.startswith, _STAGE_OF), key=len, default="tests/")]


def pytest_addoption(parser):
    parser.addoption(
        "--stages", type=str.split, help=f"run the tests of these targets: {' '.join(STAGES)}"
    )


def pytest_configure(config):
    if unknown := set(config.option.stages or ()) - STAGES.keys():
        raise pytest.UsageError(f"unknown stages {sorted(unknown)}: choose from {list(STAGES)}")


def pytest_ignore_collect(collection_path, config):
    if not config.option.stages:
        return None
    path = os.path.relpath(collection_path, ROOT)
    if collection_path.is_dir():
        path += "/"
    inside = {stage for start, stage in _STAGE_OF.items() if start.startswith(path)}
    if {find_stage(path), *inside}.isdisjoint(config.option.stages):
        return True
    return None  # False would override --ignore


def pytest_collection_modifyitems(config, items):
    if config.option.stages:
        items[:] = [item for item in items if find_stage(item.nodeid) in config.option.stages]
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: [not item.nodeid.startswith(path) for path in LONGEST])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with pytest.MonkeyPatch.context() as patch:
        if item.config.option.stages and item.nodeid.startswith(WITH_PAYLOAD_THREADS):
            patch.setenv("TEST_PAYLOAD_THREADS", os.environ.get("TEST_PAYLOAD_THREADS", "3"))
        return (yield)
