"""A journal that names its job's key still loads, and the job admits only that key."""

import shutil
from pathlib import Path

from gradsum.proto.key_ids import make_key_id
from tests.samples.successor import Successor
from tests.scheduler.driver import hello

FOLDER = Path(__file__).parent


def test_a_coordinator_resumes_the_job_with_its_key(tmp_path):
    journal = Path(shutil.copy(FOLDER / "job_key/journal", tmp_path))
    members = Successor(journal, min_workers=1, max_workers=4).core.members
    public = (FOLDER / "keys-for-tests-only/allowed/worker.public").read_bytes().strip()
    assert members.sealed
    assert members.admits_key(hello(key=make_key_id("worker.public", public)))
    assert not members.admits_key(hello(key=make_key_id("worker-2.public", b"other")))
