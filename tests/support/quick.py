"""The pytest plugin of ``make quick``: it selects these tests, unless paths are given.

Together with the lint, they must take well under five minutes on two cores. Choose by CPU time.
"""

import pytest

from tests.support import ROOT

JOBS = (  # DistributedOptimizer under the launcher, and stock DDP over TCP
    "tests/e2e/test_examples.py::test_digits_two_workers_equal_one_process_bit_for_bit",
    "tests/e2e/test_link_bytes.py::test_a_real_job_reports_the_same_bytes[2-False]",
)
CORES = (
    "tests/proto",
    "tests/scheduler",
    "tests/server",
    "tests/worker/network",
    "tests/worker/protocol",
)
TOO_SLOW = "tests/test_docs.py::test_every_block_of_the_page_runs"


def pytest_configure(config):
    if config.args_source is pytest.Config.ArgsSource.ARGS:
        return
    # These check the docs, the layout, the settings and the command line.
    top_level = sorted(f"tests/{file.name}" for file in ROOT.glob("tests/test_*.py"))
    config.args = [*JOBS, *CORES, *top_level]
    config.option.deselect = [*(config.option.deselect or ()), TOO_SLOW]
