"""Variables that gradsum does not follow: said where somebody meant them, and only there."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.settings.ignored_variables import _SETTINGS
from gradsum.settings.table import options


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def variable_warnings(**env: str) -> list[str]:
    return list(load({}, env).variable_warnings())


def test_kubernetes_names_variables_after_its_services() -> None:
    for service in ("GRADSUM", "GRADSUM_COORDINATOR"):
        tcp = f"{service}_PORT_7700_TCP"
        env = {
            f"{service}_SERVICE_HOST": "10.0.0.1",
            f"{service}_SERVICE_PORT": "7700",
            f"{service}_SERVICE_PORT_CONTROL": "7700",
            f"{service}_PORT": "tcp://10.0.0.1:7700",
            tcp: "tcp://10.0.0.1:7700",
            f"{tcp}_PROTO": "tcp",
            f"{tcp}_PORT": "7700",
            f"{tcp}_ADDR": "10.0.0.1",
        }
        assert variable_warnings(**env) == []
    assert len(variable_warnings(GRADSUM_COORDINATOR_PORT="7700")) == 1, "no service has that"


def test_what_changes_training_elsewhere_is_said_with_what_does_it_here() -> None:
    (said,) = variable_warnings(BYTEPS_ENABLE_ASYNC="1")
    assert said.startswith("BYTEPS_ENABLE_ASYNC has no effect on gradsum; a step waits for all")
    assert variable_warnings(HOROVOD_FUSION_THRESHOLD="1") == [
        "HOROVOD_FUSION_THRESHOLD has no effect on gradsum; set GRADSUM_PACK_BYTES"
    ]
    assert variable_warnings(HOROVOD_FUSION_THRESHOLD="1", GRADSUM_PACK_BYTES="2M") == [], (
        "has been done"
    )
    assert (
        variable_warnings(BYTEPS_ENABLE_ASYNC="0", HOROVOD_TIMELINE="", HOROVOD_CYCLE_TIME="3")
        == []
    )


def test_the_page_on_porting_says_the_same() -> None:
    variables = {option.variable for option in options()}
    page = (Path(__file__).parent.parent / "docs/api/porting.md").read_text(encoding="utf-8")
    for theirs, ours in _SETTINGS.items():
        assert ours in variables
        assert re.search(rf"^\|.*`{theirs}`.*`{ours}", page, re.MULTILINE), theirs


def test_other_case_is_a_misspelling() -> None:
    (said,) = variable_warnings(GRADSUM_slice_bytes="7")
    assert said.endswith("; did you mean GRADSUM_SLICE_BYTES?")
