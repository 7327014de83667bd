"""When a table server that was asked to stop warns, and when it gives up."""

from gradsum.server.tables.drain import Drain


def test_it_warns_with_table_job_and_remedy_at_growing_intervals():
    drain = Drain(0.0, 20.0, 100.0)
    said = {
        now: drain.observe({"ann/items": 9}, now, has_coordinator=now < 30) for now in range(99)
    }
    assert [now for now, text in said.items() if text] == [20, 40, 80]
    assert "'ann/items'" in said[20]
    assert "start one with enough --memory" in said[20]
    assert "The coordinator" in said[40]
    assert [drain.is_overdue(now) for now in (99.9, 100.0)] == [False, True]


def test_a_move_may_take_longer_than_the_limit():
    drain = Drain(0.0, 20.0, 100.0)
    for now in range(0, 1000, 10):
        assert not drain.observe({"ann/items": 1000 - now}, now, has_coordinator=True)
        assert not drain.is_overdue(now)
