"""The coordinator honors a longer timeout of the workers' script."""

import pytest

from gradsum.proto.control import Failed, Heartbeat, MemberReport

from .driver import CoreDriver, hello


@pytest.mark.parametrize("asked, limit", [(20.0, 20), (2.0, 5)])
def test_a_longer_timeout_covers_a_late_rank(asked, limit):
    driver = CoreDriver(workers=2, servers=1, start_timeout=5.0)
    driver.send(b"w0", hello("worker", 0))
    report = MemberReport(timeout=asked)
    for _ in range(limit):
        assert not driver.got(b"w0", Failed)
        driver.send(b"w0", Heartbeat(driver.tokens[b"w0"], 0, 0, 0, b"", 0.0, {}, report))
        driver.wait(1.0)
    driver.wait(1.0)
    assert f"did not start within {limit} s" in driver.last(b"w0", Failed).message
