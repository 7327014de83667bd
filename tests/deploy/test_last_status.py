"""The coordinator's machine waits until the others can print their summaries."""

import pytest

from gradsum.deploy.run.last_status import wait_for_readers


def serving(*hosts):
    return {"servers": [{"host": host} for host in hosts]}


@pytest.mark.parametrize("last", [serving("own", "spare"), None])
def test_the_wait_ends_when_the_others_have_stopped_their_servers(last):
    replies = iter([serving("own", "b", "c"), serving("c", "spare"), last, "unread"])
    wait_for_readers(replies.__next__, {"b", "c"}, patience=60)
    assert list(replies) == ["unread"]


def test_a_machine_that_stays_is_not_waited_for_long():
    wait_for_readers(lambda: serving("b"), {"b"}, patience=0.1)
