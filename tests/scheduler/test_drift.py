"""The coordinator's comparison of fingerprints."""

from gradsum.proto.control import Fingerprints
from gradsum.scheduler.coordinator import drift
from gradsum.scheduler.coordinator.drift import DriftDetector


def report(*checksums, point="1", model="opt0", part="", writes=0):
    parameters = tuple((f"p{i}", part, each, writes) for i, each in enumerate(checksums))
    return Fingerprints(point, model, 8, False, parameters)


def test_a_model_is_reported_once_with_parameters_ranks_and_step():
    detector = DriftDetector()
    assert detector.compare(2, report(1, 2, 3)) is None
    assert detector.compare(0, report(1, 2, 3)) is None
    found = detector.compare(1, report(1, 5, 6))
    assert "'p1' differs between ranks 1 and 2 after step 8, as well as 1 more ('p2')" in found[0]
    assert detector.compare(3, report(7, 7, 7)) is None
    assert detector.compare(3, report(7, model="opt1")).tensor == "p0"


def test_other_points_and_parts_are_not_compared():
    detector = DriftDetector()
    for rank, each in enumerate((report(1), report(2, point="2"), report(3, part="shard 1"))):
        assert detector.compare(rank, each) is None


def test_some_ranks_may_write_after_the_last_step():
    for writers in ({0}, {1}, {0, 1}):
        detector = DriftDetector()
        found = [detector.compare(r, report(r, writes=int(r in writers))) for r in (1, 0)]
        assert any(found) == (len(writers) == 2)


def test_old_fingerprints_are_forgotten(monkeypatch):
    monkeypatch.setattr(drift, "MAX_KEPT", 2)
    detector = DriftDetector()
    detector.compare(0, report(1))
    detector.compare(0, report(1, 2, point="2"))
    assert detector.compare(1, report(9)) is None
    assert detector.compare(1, report(1, 9, point="2")) is not None


def test_a_model_with_more_fingerprints_than_are_usually_kept_is_compared(monkeypatch):
    monkeypatch.setattr(drift, "MAX_KEPT", 4)
    detector = DriftDetector()
    for part in "abcde":
        detector.compare(0, report(1, 2, part=part))
    assert detector.compare(1, report(1, 3, part="a")).tensor == "p1"
