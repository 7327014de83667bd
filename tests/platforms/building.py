"""Compiles the C extension as setup.py does, with warnings as errors."""

import subprocess
import sysconfig
from pathlib import Path

from tests.support import ROOT

CROSS_COMPILER = "aarch64-linux-gnu-gcc"
FLAGS = "-shared -fPIC -O3 -ffp-contract=off -Wall -Wextra -Werror".split()


def build_extension(compiler, folder, *flags):
    """Return the library, built in ``folder``. Headers in that folder replace the system's."""
    # Debian's Python has a pyconfig.h for each architecture. The limited API needs no difference.
    own = Path("/usr/include", sysconfig.get_config_var("MULTIARCH") or "")
    (folder / "aarch64-linux-gnu").symlink_to(own)
    includes = ("-I", folder, "-I", sysconfig.get_path("include"))
    library, source = folder / "_native.abi3.so", ROOT / "proto/kernels/module.c"
    command = [compiler, *FLAGS, *flags, *includes, source, "-o", library]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert (done.returncode, done.stderr) == (0, "")
    return library
