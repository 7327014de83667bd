"""Text files in UTF-8, or in UTF-16 with a byte-order mark, with any line endings."""

from __future__ import annotations

from pathlib import Path

from gradsum.errors import ConfigError
from gradsum.system.durability import replace_file


def read(path: Path) -> str:
    """Read a text file with normalized newlines. Raise OSError, or ValueError if it is no text."""
    import webencodings  # most processes read no such file

    try:
        text: str = webencodings.decode(path.read_bytes(), "utf-8", errors="strict")[0]
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        encoding = error.encoding.upper()
        raise ValueError(f"line {line} is not {encoding} text: save it as UTF-8") from None
    if "\0" in text:
        raise ValueError("it contains NUL bytes (UTF-16 without a BOM?): save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def announce(path: Path, address: str) -> None:
    """Atomically write an address to a ``--port-file``. Raise ConfigError on failure."""
    try:
        with replace_file(path) as file:
            file.write(f"{address}\n".encode())
    except OSError as error:
        why = f"cannot write {path}: {error.strerror}"
        raise ConfigError(why, hint="choose another --port-file") from None
