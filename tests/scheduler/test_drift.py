"""The coordinator's comparison of fingerprints."""

import math

import pytest

from gradsum.proto.control import Fingerprints
from gradsum.proto.rounding import Measure, compute_tolerance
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


def measured(checksum, total, *, norm=10.0, processor=0, is_settled=True, point="1"):
    measure = Measure(total, norm, compute_tolerance(2**-23, 100), processor, is_settled)
    return report(checksum, part="cpu" + measure.encode(), point=point)


@pytest.mark.parametrize(
    ("other", "is_fatal"),
    [
        (measured(2, 3.1), True),
        (measured(2, 3.0, norm=10.1), True),
        (measured(2, math.nan, norm=math.nan), True),
        (measured(2, 5.0, processor=1), True),
        (measured(2, 3.0001), False),
        (measured(2, 3.1, processor=1), False),
        (measured(2, 5.0, is_settled=False), False),
        (report(2, part="cpu"), False),
        (report(2, part="cpu\njunk"), False),
        (measured(2, 3.0001, processor=1), None),
        (measured(1, 5.0), None),
    ],
)
def test_only_a_difference_beyond_rounding_is_fatal(other, is_fatal):
    detector = DriftDetector()
    detector.compare(0, measured(1, 3.0))
    found = detector.compare(1, other)
    assert (found and found.fatal) == is_fatal


def test_values_near_zero_keep_their_earlier_rounding_errors():
    detector = DriftDetector()
    detector.compare(0, measured(1, 1e-7, norm=1e-7))
    assert detector.compare(1, measured(2, -3e-7, norm=3e-7, processor=1)) is None


def test_a_warning_does_not_hide_a_later_error():
    detector = DriftDetector()
    found = []
    for point, total in enumerate((3.0001, 3.0002, 4.0)):
        detector.compare(0, measured(1, 3.0, point=str(point)))
        found.append(detector.compare(1, measured(2, total, point=str(point))))
    assert [each and each.fatal for each in found] == [False, None, True]
