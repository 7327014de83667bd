"""A coordinator whose options have been dropped resumes the jobs of all earlier journals."""

import shutil
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from gradsum.proto.address import Address
from gradsum.proto.control import Heartbeat, HeartbeatReply, Refusal
from gradsum.scheduler.coordinator import daemon
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.jobs.service_limits import ServiceLimits
from gradsum.scheduler.coordinator.journal.default import DefaultJournals
from gradsum.scheduler.coordinator.journal.encoding import HEAD
from gradsum.scheduler.coordinator.journal.file import JournalFile, peek
from gradsum.scheduler.coordinator.members.events import Received, Send
from gradsum.settings.table import Settings

SAMPLES = Path(__file__).parent
JOURNALS = sorted(
    str(path.relative_to(SAMPLES)) for path in SAMPLES.rglob("journal*") if not path.suffix
)


def copy_journals(sample, stem):
    """Copy a journal with its jobs' files, and return the states of the jobs by name."""
    paths = SAMPLES / sample, *SAMPLES.glob(f"{sample}.*")
    states = [peek(Path(shutil.copy(path, stem.with_suffix(path.suffix)))) for path in paths]
    return {state.job: state for state in states if state.job}


def open_service(stack, journal):
    terms, address = ServiceLimits(0, 1), Address("127.0.0.1", 7700)
    service = daemon._create_service(
        Settings(), terms, (0, 0), {}, (), journal, address, takes_all_servers=True
    )
    if isinstance(journal, JournalFile):
        for hosted in service.active:
            stack.callback(hosted.close)
    return service


def require_resumed(service, stored):
    assert {hosted.job for hosted in service.active} == stored.keys()
    for hosted in service.active:
        state, core = stored[hosted.job], hosted.core
        assert service.name == state.service.coordinator
        assert core.phase is JobPhase.RUNNING
        assert core.job.plans.current == state.plan
        assert len(core.job.registry.table) == sum(len(named.specs) for named in state.named)
        members = list(core.members.everyone())
        assert members
        for member in members:
            beat = Heartbeat(member.token, 0, state.plan.epoch, 0, b"", 0.0, {})
            actions = service.step(Received(member.token, beat), time.monotonic())
            sent = [each.message for each in actions if isinstance(each, Send)]
            assert any(isinstance(message, HeartbeatReply) for message in sent)
            assert not any(isinstance(message, Refusal) for message in sent)
        assert core.phase is JobPhase.RUNNING


def test_all_samples_are_found():
    assert len(JOURNALS) >= 11
    assert all((SAMPLES / name).read_bytes().startswith(HEAD[:4]) for name in JOURNALS)


@pytest.mark.parametrize("sample", JOURNALS)
def test_with_the_option_journal(sample, tmp_path):
    stored = copy_journals(sample, tmp_path / "journal")
    for _ in range(2):  # the first start changes the layout
        with ExitStack() as stack:
            file = stack.enter_context(closing(JournalFile(tmp_path / "journal")))
            require_resumed(open_service(stack, file), stored)
        assert not peek(tmp_path / "journal").job


@pytest.mark.parametrize("place", ["address", "loopback", "before a reboot"])
@pytest.mark.parametrize("sample", JOURNALS)
def test_with_a_default_journal(sample, place, tmp_path):
    former = DefaultJournals(tmp_path, "with options", place, time.time())
    stored = copy_journals(sample, former.path)
    for turn in range(2):
        places = "address", "loopback"
        journals = DefaultJournals(tmp_path, "without", places[0], time.time(), places)
        with ExitStack() as stack, closing(journals):
            if place not in places and stored and not turn:
                assert not open_service(stack, journals).active
                seat, *_ = next(iter(stored.values())).seats.values()
                assert journals.adopt(seat.token)
            require_resumed(open_service(stack, journals), stored)


def test_a_job_that_has_lost_workers_stays_elastic(tmp_path):
    shutil.copy(SAMPLES / "v0_4_0/journal", tmp_path)
    with ExitStack() as stack:
        file = stack.enter_context(closing(JournalFile(tmp_path / "journal")))
        for rank in 2, 3:
            file.durable.apply(file.durable.seats["worker", rank]._replace(state="lost"))
        file.durable.apply(file.durable.plan._replace(members=file.durable.plan.members[:2]))
        (hosted,) = open_service(stack, file).active
    assert (hosted.core.config.min_workers, hosted.core.config.places) == (2, 4)
