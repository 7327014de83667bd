"""What gradsum.deploy.ray_service does without Ray; tests/deploy_real/ has the rest."""

from __future__ import annotations

import subprocess
import sys

import pytest

from gradsum.deploy import ray_service
from gradsum.errors import ConfigError


def test_ray_is_optional(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ConfigError, match=r"Ray is not installed\n.*pip install ray"):
        ray_service.start(workers=2, servers=1)


@pytest.mark.parametrize(("host", "bind"), [("fd00::7", "[fd00::7]:0"), ("10.0.0.7", "10.0.0.7:0")])
def test_the_coordinator_binds_the_address_of_its_node(
    host: str, bind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(words: list[str], **options: object) -> None:
        raise InterruptedError(words[words.index("--bind") + 1])

    monkeypatch.setattr(ray_service, "_own_address", lambda: host)
    monkeypatch.setattr(subprocess, "Popen", start)
    with pytest.raises(InterruptedError) as started:
        ray_service._Daemon("coordinator", (), {})
    assert started.value.args == (bind,)
