"""Log lines name the speaker, and a flood of one kind stays one line an interval."""

from __future__ import annotations

import json
import logging

import pytest

from gradsum import log
from gradsum.errors import UsageError


def test_text_line_has_prefix_level_and_name(capsys: pytest.CaptureFixture[str]) -> None:
    log.setup("INFO", "text", "[w3]")
    logging.getLogger("gradsum.worker.session").warning("rank %d is late", 7)
    line = capsys.readouterr().err
    assert line.startswith("[w3] ")
    assert line.endswith("WARNING worker.session: rank 7 is late\n")


def test_second_setup_replaces_the_first(capsys: pytest.CaptureFixture[str]) -> None:
    log.setup("INFO", "text", "[w?]")
    log.setup("INFO", "text", "[w3]").info("once")
    assert capsys.readouterr().err.count("once") == 1


def test_level_is_respected(capsys: pytest.CaptureFixture[str]) -> None:
    logger = log.setup("WARNING", "text", "[s1]")
    logger.info("quiet")
    logger.error("loud")
    assert "quiet" not in (text := capsys.readouterr().err)
    assert "loud" in text


def test_json_line_carries_the_error(capsys: pytest.CaptureFixture[str]) -> None:
    logger = log.setup("DEBUG", "json", "[coordinator]")
    try:
        raise ValueError("no\nnewline may split this")
    except ValueError:
        logger.exception("it %s", "failed")
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 1
    entry = json.loads(lines[0])
    assert (entry["level"], entry["who"], entry["text"]) == ("ERROR", "coordinator", "it failed")
    assert "ValueError" in entry["error"]


def test_rate_limited_counts_what_it_held(capsys: pytest.CaptureFixture[str]) -> None:
    now = [100.0]
    limited = log.RateLimited(log.setup("INFO", "text", ""), 5.0, lambda: now[0])
    said = [limited.log(logging.WARNING, "junk", "junk from %s", "a") for _ in range(4)]
    assert said == [True, False, False, False]
    assert limited.log(logging.WARNING, "other", "another kind")
    now[0] += 5.0
    assert limited.log(logging.WARNING, "junk", "junk from %s", "b")
    text = capsys.readouterr().err
    assert "junk from b (and 3 more like it)" in text
    assert text.count("junk from a") == 1


def test_rate_limited_forgets_silent_keys() -> None:
    now = [0.0]
    limited = log.RateLimited(logging.getLogger("gradsum.quiet"), 1.0, lambda: now[0])
    for key in range(2000):
        now[0] += 1.0
        limited.log(logging.DEBUG, str(key), "x")
    assert len(limited._seen) <= 257


def test_rate_limited_bounds_the_lines_of_many_keys() -> None:
    now, logger = [0.0], logging.getLogger("test")
    limited = log.RateLimited(logger, 60.0, lambda: now[0], most=3)
    for now[0] in (0.0, 60.0):
        lines = [limited.log(logging.DEBUG, f"host {now} {n}", "refused") for n in range(100)]
        assert lines == [True] * 4 + [False] * 96


def test_an_error_keeps_what_follows_a_long_name_and_its_hint() -> None:
    name = "n" * 2**20
    error = UsageError(f"table {name!r} is unlike {name!r}: rename it", hint=f"omit {name} here")
    assert len(str(error)) < 1000
    for words in ("table 'nnn", "n' is unlike 'n", "n': rename it\n  hint: omit n", "n here"):
        assert words in str(error)
    assert error.args == (error.message,)
    assert str(error.renew()) == str(error)


@pytest.mark.parametrize("fmt", ["text", "json"])
def test_a_long_line_keeps_its_ends(fmt: str, capsys: pytest.CaptureFixture[str]) -> None:
    names = ", ".join(map(str, range(100_000)))
    log.setup("INFO", fmt, "").warning("unused: %s; freeze them", names, exc_info=KeyError(names))
    text = capsys.readouterr().err
    assert len(text) < 10_000
    assert "unused: 0, 1" in text
    assert "99999; freeze them" in text


@pytest.mark.parametrize(("level", "lines"), [("INFO", 20), ("DEBUG", 200)])
def test_warnings_of_a_kind_are_limited(
    level: str, lines: int, capsys: pytest.CaptureFixture[str]
) -> None:
    logger = log.setup(level, "text", "")
    for number in range(200):
        logger.warning("%s", f"tensor {'x' * number!r} of rank {number} is late")
    logger.warning("%s", "the disk is full")
    text = capsys.readouterr().err
    assert (text.count("is late"), text.count("is full")) == (lines, 1)
    assert text.count("once a minute") == (level == "INFO")


def test_dropped_warnings_are_counted() -> None:
    limit = log.RepeatFilter(iter([0.0] * 25 + [log.REFILL]).__next__)
    records = [logging.LogRecord("", logging.ERROR, "", 0, "late", (), None) for _ in range(26)]
    assert list(map(limit.filter, records)) == [True] * 20 + [False] * 5 + [True]
    assert log.TextFormatter("").format(records[-1]).endswith("late (and 5 more like it)")
