"""The relay of a machine's second launcher."""

from gradsum.proto.control import Hello
from gradsum.proto.limits import PROTOCOL
from gradsum.scheduler.coordinator.members.admission import decide_admission
from gradsum.scheduler.coordinator.members.membership import Membership


def test_it_registers_for_the_next_job_and_not_after_the_last():
    members = Membership(1, 1, lambda: b"token")
    worker = Hello(PROTOCOL, "worker", "job", 0, 1, "host", 1, 0, "", "", b"", launcher="second")
    relay = worker._replace(role="relay", data="127.0.0.1:1", control="127.0.0.1:2")
    members.enter(0, b"peer", worker, 0)
    members.reset(failed=False)
    assert decide_admission(members, relay) is None
    members.enter(0, b"peer", worker, 1)
    assert decide_admission(members, relay) == 0
