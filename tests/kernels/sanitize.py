"""Runs the tests of this folder with kernels built for AddressSanitizer and UBSan. Needs gcc."""

import importlib.util
import os
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

import pytest

from gradsum.proto import kernels

HERE = Path(__file__).resolve().parent
FLAGS = (
    "-shared -fPIC -O2 -g -ffp-contract=off -Wall -Wextra -Werror "
    "-fsanitize=address,undefined -fno-sanitize-recover=all"
)


def build_and_run():
    with tempfile.TemporaryDirectory(prefix="gradsum-asan-") as folder:
        library, source = f"{folder}/_native.so", HERE.parents[1] / "proto/kernels/module.c"
        build = ["gcc", *FLAGS.split(), "-I", sysconfig.get_path("include"), source, "-o", library]
        subprocess.run(build, check=True, timeout=600)
        runtimes = [  # ASan intercepts torch's exceptions, for which it needs libstdc++ at once
            subprocess.check_output(["gcc", f"-print-file-name={name}"], text=True, timeout=60)
            for name in ("libasan.so", "libstdc++.so.6")
        ]
        env = os.environ | {
            "LD_PRELOAD": " ".join(map(str.strip, runtimes)),
            "ASAN_OPTIONS": "detect_leaks=0",  # Python does not free everything at exit
            "PYTHONMALLOC": "malloc",
        }
        return subprocess.call([sys.executable, __file__, library], env=env, timeout=1200)


def run_tests(library):
    spec = importlib.util.spec_from_file_location("_native", library)
    kernels.native = importlib.util.module_from_spec(spec)
    assert kernels.native.__file__ == library
    return pytest.main(["-q", "--capture=sys", str(HERE)])


if __name__ == "__main__":
    sys.exit(run_tests(sys.argv[1]) if sys.argv[1:] else build_and_run())
