"""The metrics that release 0.9.0 has added for operators stay."""

import pytest

from gradsum.proto.releases import RELEASE, RELEASE_COUNTER
from gradsum.proto.transport.liveness import new_name
from gradsum.scheduler.members.events import Received
from tests.deploy.test_service_health import service  # noqa: F401
from tests.scheduler.driver import hello
from tests.scheduler.table_reports import report

LABEL = f"release={RELEASE}"


@pytest.mark.parametrize(
    "sample",
    [
        ("gradsum_journal_writable",),
        ("gradsum_shared_servers",),
        ("gradsum_shared_server_releases", "host=cpu1", LABEL),
        ("gradsum_table_server_info", "address=127.0.0.1:7710", LABEL),
    ],
    ids=lambda sample: sample[0],
)
def test_a_metric_keeps_its_labels(service, sample):  # noqa: F811
    service.send(b"s0", hello("server", 0, host="cpu1", pulse=new_name()))
    service.tables.step(Received(b"t0", report(0, counters={RELEASE_COUNTER: 1})), 0.0)
    assert service.metrics()[sample] == 1
