"""The journal of release 0.9.0, with a launcher's ID and a receipt, still loads."""

import shutil
from pathlib import Path

from gradsum.scheduler.coordinator.journal import encoding
from gradsum.scheduler.coordinator.members.durable_state import Receipt
from tests.samples.successor import Successor

FOLDER = Path(__file__).with_name("v0_9_0")


def test_a_coordinator_resumes_the_job_with_its_owner_and_its_receipt(tmp_path):
    journal = Path(shutil.copy(FOLDER / "journal", tmp_path))
    contents = encoding.read(journal.read_bytes())
    assert contents.end == journal.stat().st_size
    ((rank, receipt),) = (each for each in contents.records if isinstance(each, Receipt))
    assert rank == 1 and receipt
    driver = Successor(journal)
    for peer in b"w0", b"s0":
        driver.beat(peer, 0)
    assert driver.core.members.list_owners() == {"ab12"}
    assert driver.core.job.receipts.by_rank == {1: receipt}
    assert not driver.junk()
    assert not driver.over()
