"""The other libraries have the names that worker/compat uses."""

import pytest

from tests.worker.compat.targets import TARGETS, check_target


@pytest.mark.parametrize("target, patch", [t for t in TARGETS if not t[0].startswith("torch.")])
def test_the_target_exists(target, patch):
    check_target(target, patch)


@pytest.mark.parametrize("methods", sorted({m for _, p in TARGETS for m in p.need.refused.split()}))
def test_the_methods_that_refuse_a_missing_target_exist(methods):
    check_target(methods, next(p for _, p in TARGETS if methods in p.need.refused.split()))
