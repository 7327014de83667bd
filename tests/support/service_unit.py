"""What systemd would run for a unit of deploy/files/systemd/, on the loopback interface."""

from __future__ import annotations

import re
import sys
from pathlib import Path

FOLDER = Path(__file__).parents[2] / "deploy" / "files" / "systemd"
PROGRAM = "/opt/gradsum/bin/gradsum"


def values(name: str, key: str) -> list[str]:
    """All values of a key in a unit."""
    return re.findall(rf"^{key}=(.*)$", (FOLDER / name).read_text(), re.MULTILINE)


def environment(address: str, keys: Path) -> dict[str, str]:
    """gradsum.env, edited as a user would."""
    lines = (FOLDER / "gradsum.env").read_text().splitlines()
    found = dict(line.split("=", 1) for line in lines if line and not line.startswith("#"))
    return found | {
        "GRADSUM_COORDINATOR": address,
        "GRADSUM_KEYS": str(keys),
    }


def command(name: str, env: dict[str, str], state: Path) -> list[str]:
    """The words of ExecStart, with variables and specifiers filled in."""
    (line,) = values(name, "ExecStart")
    program, *words = line.replace("%S", str(state)).split()
    assert program == PROGRAM
    words = [re.sub(r"\$\{(\w+)\}", lambda found: env[found[1]], word) for word in words]
    if words[0] == "coordinator":  # a test must not take port 7700
        words += ["--bind", env["GRADSUM_COORDINATOR"]]
    return [sys.executable, "-m", "gradsum", *words]
