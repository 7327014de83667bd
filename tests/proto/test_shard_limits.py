"""The number of shards, and the errors of options for shards and ports."""

import pytest

from gradsum.deploy.cli.entry_point import main
from gradsum.proto.shard_limits import count_shards
from gradsum.system import machine_limits


@pytest.mark.parametrize(("cores", "counts"), [(0.5, [1, 1]), (9.5, [4, 2]), (192, [16, 8])])
def test_auto_follows_the_usable_cores(monkeypatch, cores, counts):
    monkeypatch.setattr(machine_limits, "cores", lambda: cores)
    assert [count_shards(None, relay=relay) for relay in (False, True)] == counts


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("server --shards auto --jobs 2 --port-range 7710-7724", "but 8 processes need 16"),
        ("server --port-range 7710", "a range of two or more TCP ports"),
        ("server --port-range 65535-65536", "a range of two or more TCP ports"),
        ("server --shards 2 --shard 1", "--shard 1 needs --relay"),
        ("server --relay --shards 2 --shard 2", "--shards of at least 3"),
        ("server --relay --shards 17", "a relay cannot have 17 shards"),
        ("launch --relay-shards 2 --local off -- true", "cannot be combined with --local off"),
        ("launch --relay-shards auto --port-range 7710-7711 -- true", "2 processes need 4"),
    ],
)
def test_wrong_options_are_refused_before_anything_starts(
    monkeypatch, capsys, command, error, unused_address
):
    monkeypatch.setattr(machine_limits, "cores", lambda: 8)
    monkeypatch.setattr("gradsum.deploy.cli.entry_point._start_log", lambda *_: None)
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "1")
    monkeypatch.setenv("GRADSUM_COORDINATOR", unused_address)
    assert main(command.split()) == 2
    assert error in capsys.readouterr().err
