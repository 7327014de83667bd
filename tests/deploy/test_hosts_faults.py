"""``--hosts`` beside other jobs, behind other shells, and with a reader that pauses."""

from gradsum.deploy.hosts.inspection import choose_port
from gradsum.proto.transport.ports import find_lasting_port


def test_two_jobs_never_choose_the_same_port_before_either_has_bound_it():
    usual = find_lasting_port()
    assert choose_port(usual) == usual
    assert choose_port(usual) != usual
