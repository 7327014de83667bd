"""The other libraries have the names that worker/compat uses."""

import pytest

from tests.worker.compat.targets import TARGETS, check_target


@pytest.mark.parametrize("target, patch", [t for t in TARGETS if not t[0].startswith("torch.")])
def test_the_target_exists(target, patch):
    check_target(target, patch)
