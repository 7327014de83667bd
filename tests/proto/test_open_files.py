"""Open files: a daemon takes what it may have, and says when that is too little."""

from __future__ import annotations

import resource

import pytest

from gradsum.system import open_files


@pytest.fixture
def limits(monkeypatch: pytest.MonkeyPatch) -> dict[int, tuple[int, int]]:
    """The usual ones of a shell, and nothing of this process is changed."""
    found = {resource.RLIMIT_NOFILE: (1024, 4096)}
    monkeypatch.setattr(resource, "getrlimit", found.__getitem__)
    monkeypatch.setattr(resource, "setrlimit", found.__setitem__)
    return found


def test_a_daemon_raises_its_soft_limit_to_the_hard_one(limits: dict[int, tuple[int, int]]) -> None:
    open_files.raise_soft_limit()
    assert limits[resource.RLIMIT_NOFILE] == (4096, 4096)


def test_a_job_that_is_too_large_is_told_what_it_needs(limits: dict[int, tuple[int, int]]) -> None:
    assert open_files.limit_warning(2023) == ""
    text = open_files.limit_warning(2024)
    assert "2024 workers need 4098 open files, and 4096 are allowed" in text
    limits[resource.RLIMIT_NOFILE] = (1024, resource.RLIM_INFINITY)
    assert open_files.limit_warning(60_000) == ""


def test_a_worker_raises_its_limit_only_for_many_connections(limits):
    open_files.reserve(128)
    assert limits[resource.RLIMIT_NOFILE] == (1024, 4096)
    open_files.reserve(129)
    assert limits[resource.RLIMIT_NOFILE] == (4096, 4096)
