"""A fixture that runs a test with the loops for this processor, and with the general ones."""

import pytest

from gradsum.proto import kernels


@pytest.fixture(params=[True, False], ids=["tuned", "general"])
def each_tuning(request):
    if not request.param and not kernels.native.tune(True):
        pytest.skip("this processor has only the general loops")
    kernels.native.tune(request.param)
    yield
    kernels.native.tune(True)
