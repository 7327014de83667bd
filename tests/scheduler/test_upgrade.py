"""A coordinator that resumes the journal of protocol 1 never mixes old and new members."""

from gradsum.proto.control import Leave, Refusal, Waiting, Welcome
from gradsum.proto.limits import UPGRADE
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.journal.encoding import frame

from .driver import hello
from .journal_driver import JournalDriver


def upgraded():
    driver = JournalDriver(workers=1, servers=1)
    driver.start()
    seats = driver.durable.seats.values()
    driver.disk += frame([seat._replace(hello=seat.hello._replace(protocol=1)) for seat in seats])
    driver.restart()
    return driver


def greet(driver):
    driver.send(b"new server", hello("server", 7))
    driver.send(b"new worker", hello("worker", 0, pid=777))


def test_the_old_job_finishes_alone_and_its_server_is_refused_afterwards():
    driver = upgraded()
    driver.back(b"s0", b"w0")
    driver.acknowledge()
    greet(driver)
    driver.wait(5.0, beat=(b"s0", b"w0"))
    assert driver.core.phase is JobPhase.RUNNING
    refusal = driver.last(b"new worker", Refusal)
    assert "speaks protocol version 1" in refusal.message and refusal.hint == UPGRADE
    assert "speaks protocol version 1" in driver.last(b"new server", Waiting).text
    driver.send(b"w0", Leave("shutdown"))
    assert not driver.got(b"new server", Welcome)
    driver.back(b"s0")
    assert driver.last(b"s0", Refusal).hint == UPGRADE
    assert not driver.durable.seats
    driver.wait(1.0)
    assert driver.got(b"new server", Welcome)


def test_new_members_are_admitted_when_the_old_ones_do_not_return():
    driver = upgraded()
    greet(driver)
    driver.wait(2 * driver.config.lease)
    for peer in (b"new server", b"new worker"):
        assert driver.got(peer, Welcome) and not driver.got(peer, Refusal)
