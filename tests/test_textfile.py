"""Text files as people save them: each form is read alike, or refused with line and remedy."""

from __future__ import annotations

import codecs
import json
from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.deploy.cli import entry_point as cli
from gradsum.errors import ConfigError
from gradsum.proto.transport.keys import Keys, generate
from gradsum.scheduler.tuning.tune_file import TuneFile
from gradsum.scheduler.tuning.tune_record import TuneRecord, dump
from gradsum.scheduler.tuning.tuner import Setting
from gradsum.system.textfile import read

TEXT = "# für München\nlease = 11\njob = 'a'\n"

SAVED = {
    "by an editor": TEXT.encode(),
    "by Notepad": codecs.BOM_UTF8 + TEXT.encode().replace(b"\n", b"\r\n"),
    "by PowerShell": codecs.BOM_UTF16_LE + TEXT.replace("\n", "\r\n").encode("utf-16-le"),
    "as big-endian Unicode": codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    "by an old Mac": TEXT.encode().replace(b"\n", b"\r"),
}


@pytest.mark.parametrize("data", SAVED.values(), ids=SAVED)
def test_settings_are_read_however_they_were_saved(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_bytes(data)
    found = load({}, {}, tmp_path / "job.toml")
    assert (found.lease, found.job) == (11.0, "a")


@pytest.mark.parametrize(
    ("data", "said"),
    [
        ("lease = 11\n# für München\n".encode("latin-1"), "line 2 is not UTF-8 text"),
        (codecs.BOM_UTF8 + b"#\n#\n\xfc", "line 3 is not UTF-8 text"),
        ("lease = 11\n".encode("utf-16-le"), "without a BOM"),
        (codecs.BOM_UTF16_LE + b"a\0b", "line 1 is not UTF-16-LE text"),
    ],
)
def test_what_is_no_text_is_refused_with_its_line_and_the_remedy(
    data: bytes, said: str, tmp_path: Path
) -> None:
    (tmp_path / "job.toml").write_bytes(data)
    with pytest.raises(ConfigError, match=said) as caught:
        load({}, {}, tmp_path / "job.toml")
    assert "job.toml" in str(caught.value)
    assert "save it as UTF-8" in str(caught.value)


def test_lines_are_ended_alike(tmp_path: Path) -> None:
    (tmp_path / "text").write_bytes(b"a\r\nb\rc\n")
    assert read(tmp_path / "text") == "a\nb\nc\n"


def test_keys_that_went_through_an_editor_are_the_same_keys(tmp_path: Path) -> None:
    generate(tmp_path)
    before = Keys(tmp_path, "worker")
    for path in (tmp_path / "worker.secret", tmp_path / "allowed" / "server.public"):
        path.write_bytes(codecs.BOM_UTF16_LE + path.read_text().encode("utf-16-le") + b"\r\0\n\0")
    after = Keys(tmp_path, "worker")
    assert (after.secret, after.pinned("server")) == (before.secret, before.pinned("server"))


def test_tune_files_and_profiles_are_read_however_they_were_saved(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    records = {"ab-2w-1s": TuneRecord("ab-2w-1s", Setting(1 << 17, 4, 1 << 19), 0.2, "settled", 15)}
    file = tmp_path / "found.json"
    file.write_text(dump(records), encoding="utf-8-sig")
    assert TuneFile(file).records == records
    assert cli.main(["tune", "--file", str(file), "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == json.loads(dump(records))
    layers = [{"name": "a", "tensors": [25_000_000], "forward": 0.1, "backward": 0.2}]
    file.write_text(json.dumps(layers), encoding="utf-16")
    words = ["plan", "--profile", str(file), "--workers", "2", "--gbps", "1", "--servers", "1"]
    assert cli.main([*words, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["inputs"]["training"]["parameters"] == 25_000_000
