"""The metrics of release 0.9.0 that need a journal or a table server stay."""

from gradsum.proto.releases import RELEASE, RELEASE_COUNTER
from gradsum.scheduler.coordinator.monitoring import CoordinatorMonitoring, ServiceView
from gradsum.scheduler.coordinator.table_directory import TableDirectory
from gradsum.scheduler.journal.file import JournalFile
from gradsum.scheduler.journal.health import JournalHealth
from gradsum.scheduler.members.events import Received
from tests.scheduler.metrics import scrape
from tests.scheduler.service_driver import ServiceDriver
from tests.scheduler.table_reports import report


def test_the_journal_and_the_release_of_a_table_server_are_what_they_were(tmp_path):
    journal, tables = JournalFile(tmp_path / "journal"), TableDirectory(9.0)
    tables.step(Received(b"t0", report(0, counters={RELEASE_COUNTER: 1})), 0.0)
    view = ServiceView(ServiceDriver().core)
    found = scrape(*CoordinatorMonitoring(None, view, tables, JournalHealth(journal))._snapshots())
    journal.close()
    assert found["gradsum_journal_writable",] == 1
    assert found["gradsum_table_server_info", "address=127.0.0.1:7710", f"release={RELEASE}"] == 1
