"""The defaults of a real coordinator without options."""

import signal
from contextlib import closing

import pytest

from tests.support.daemons import START, Daemons
from tests.support.polling import until


@pytest.fixture
def daemons(tmp_path):
    with closing(Daemons(tmp_path, GRADSUM_SUSPECT="1", GRADSUM_LEASE="600")) as daemons:
        yield daemons
        daemons.kill()


def test_a_resubmitted_job_waits_a_minute_for_its_silent_predecessor(daemons):
    daemons.start_coordinator()
    daemons.gradsum("server", "--coordinator", daemons.address)
    first = daemons.worker(0, 1, "forever:x", GRADSUM_JOB="a")
    until(lambda: "sum x" in first.out, START, lambda: first.tail)
    first.send_signal(signal.SIGSTOP)
    again = daemons.worker(0, 1, "sum:x", GRADSUM_JOB="a")
    again.wait_for_log("makes way after 60 s of silence", START)


@pytest.mark.parametrize("flag", ["--once", "--outlive-job"])
def test_the_options_for_one_job_need_its_size(daemons, flag):
    coordinator = daemons.gradsum("coordinator", "--bind", "127.0.0.1:0", flag)
    assert coordinator.wait(START) == 2
    assert f"{flag} requires --workers" in coordinator.err
