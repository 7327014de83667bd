"""The tests in units/ need the simulated device in pytest's own process: see site/."""

import sys

collect_ignore = [] if "tests.device.simulator" in sys.modules else ["units"]


def pytest_itemcollected(item):
    """Let a module choose its long tests by a combination of parameters."""
    is_long = getattr(item.module, "is_long", None)
    if is_long and hasattr(item, "callspec") and is_long(**item.callspec.params):
        item.add_marker("long")
