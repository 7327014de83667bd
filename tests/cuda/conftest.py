"""These tests need the fake CUDA, which ``make test-cuda`` builds and activates."""

import os

import pytest

from tests.cuda import jobs
from tests.support import forks

FLAGS = {"default": "", "forwarded": "--collectives allreduce --no-encrypt"}


def pytest_itemcollected(item):
    if not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(3 * jobs.LIMIT))  # its fixtures may run several jobs


def pytest_runtest_setup():
    if "FAKE_PYTHON" not in os.environ:
        pytest.fail("the fake CUDA is not active: use make test-cuda", pytrace=False)


@pytest.fixture(scope="module")
def cases(request):
    """Those of a file's CASES that are selected. The jobs ``stock`` and ``ours`` run them."""
    return jobs.select_cases(request, request.module.CASES)


@pytest.fixture(
    scope="module", params=["default", pytest.param("forwarded", marks=pytest.mark.long)]
)
def flags(request):
    return FLAGS[request.param]


@pytest.fixture(scope="module")
def stock(tmp_path_factory, cases):
    return jobs.run_job(tmp_path_factory.mktemp("torchrun"), "torchrun", cases)


@pytest.fixture(scope="module")
def ours(tmp_path_factory, cases, flags):
    return jobs.run_job(
        tmp_path_factory.mktemp("gradsum"), "gradsum", cases, flags=flags, variables=forks.FULL_EXIT
    )
