"""A scatter waits for a gather that advances, and for no other."""

from concurrent.futures import ThreadPoolExecutor, wait

from gradsum.worker.data_parallel.sharded import priority


def test_a_scatter_waits_from_the_first_piece_to_the_end_of_a_gather(monkeypatch):
    monkeypatch.setattr(priority, "PATIENCE", 60.0)
    link = priority.GatherPriority()
    with ThreadPoolExecutor(1) as scatters:
        link.reserve_link()  # without a gather
        with link.track_gather():
            scatters.submit(link.wait_for_link).result(30)
            link.reserve_link()
            held = scatters.submit(link.wait_for_link)
            assert not wait([held], 0.05).done
        assert wait([held], 30).done


def test_a_stalled_gather_releases_the_scatters():
    link = priority.GatherPriority()
    with ThreadPoolExecutor(1) as scatters, link.track_gather():
        link.reserve_link()
        assert wait([scatters.submit(link.wait_for_link)], 30).done
