"""Text files in UTF-8, or in UTF-16 with a byte-order mark, with any line ends."""

from __future__ import annotations

import codecs
import os
from pathlib import Path
from typing import Final

from gradsum.errors import ConfigError

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),  # Windows calls it Unicode; PowerShell writes it
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def read(path: Path) -> str:
    """The text of a file with ``\\n`` as line end. OSError, or ValueError as in ``decode``."""
    return decode(path.read_bytes())


def decode(data: bytes) -> str:
    """The text of these bytes. ValueError names the line with the first invalid byte."""
    mark, encoding = next((pair for pair in _MARKS if data.startswith(pair[0])), (b"", "utf-8"))
    try:
        text = data[len(mark) :].decode(encoding)
    except UnicodeDecodeError as error:
        line = data[len(mark) :][: error.start].decode(encoding, errors="replace").count("\n") + 1
        raise ValueError(f"line {line} is not {encoding.upper()} text: save it as UTF-8") from None
    if "\0" in text:
        raise ValueError("it holds zero bytes, as UTF-16 without its mark: save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def announce(path: Path, address: str) -> None:
    """Write a ``--port-file``. Who waits for it never sees a part of the address. ConfigError if it
    cannot be written."""
    new = path.with_name(f"{path.name}.{os.getpid()}")
    try:
        new.write_text(f"{address}\n", encoding="utf-8")
        new.replace(path)
    except OSError as error:
        why = f"cannot write {path}: {error.strerror}"
        raise ConfigError(why, hint="choose another --port-file") from None
