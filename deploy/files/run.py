"""``gradsum files``: copies deployment templates or the Grafana dashboard for the user to edit."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from gradsum.errors import ConfigError

FOLDERS: Final = ("container", "grafana", "kubernetes", "slurm", "systemd", "skypilot")


def run(name: str) -> int:
    """Copy a template directory into the working directory and list its files. Raises
    ConfigError."""
    if name not in FOLDERS:
        raise ConfigError(
            f"there are no deployment files for {name!r}", hint=f"there are {', '.join(FOLDERS)}"
        )
    target = Path(name)
    try:
        shutil.copytree(Path(__file__).parent / name, target)
    except FileExistsError:
        raise ConfigError(
            f"cannot write the deployment files: {target.absolute()} exists",
            hint="move it, or run this command in another directory",
        ) from None
    except OSError as error:
        raise ConfigError(
            f"cannot write the deployment files to {target.absolute()}: {error.strerror}"
        ) from None
    print("\n".join(sorted(map(str, target.iterdir()))))
    return 0
