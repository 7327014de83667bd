"""Runs the tests of the C extension under AddressSanitizer with UBSan, and under ThreadSanitizer.

Needs gcc.
"""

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
FLAGS = "-shared -fPIC -O2 -g -ffp-contract=off -Wall -Wextra -Werror -fno-sanitize-recover=all"
SANITIZERS = {  # the runtime library, and the tests
    "address,undefined": ("libasan.so", [HERE, HERE.parent / "proto/test_pipes.py"]),
    "thread": (
        "libtsan.so",
        [HERE / "test_pump.py", HERE / "test_payload_threads.py", HERE / "test_piece_batches.py"],
    ),
}


def build_and_run(sanitizer):
    runtime, tests = SANITIZERS[sanitizer]
    with tempfile.TemporaryDirectory(prefix="gradsum-asan-") as folder:
        library, source = f"{folder}/_native.so", HERE.parents[1] / "proto/kernels/module.c"
        build = ["gcc", *FLAGS.split(), f"-fsanitize={sanitizer}", source, "-o", library]
        subprocess.run([*build, "-I", sysconfig.get_path("include")], check=True, timeout=600)
        runtimes = [  # ASan intercepts torch's exceptions, for which it needs libstdc++ at once
            subprocess.check_output(["gcc", f"-print-file-name={name}"], text=True, timeout=60)
            for name in (runtime, "libstdc++.so.6")
        ]
        preload = "LD_PRELOAD=" + " ".join(map(str.strip, runtimes))
        env = os.environ | {
            "ASAN_OPTIONS": "detect_leaks=0",  # Python does not free everything at exit
            "TSAN_OPTIONS": "ignore_noninstrumented_modules=1",  # libzmq's atomics are invisible
            "PYTHONMALLOC": "malloc",
            "FUZZ_ROUNDS": os.environ.get("FUZZ_ROUNDS", "5"),  # for test_condensed_fuzzing.py
        }
        words = ["setarch", "-R", "env", preload, sys.executable, __file__, library, *tests]
        return subprocess.call(words, env=env, timeout=1200)


def run_tests(library, *tests):
    spec = importlib.util.spec_from_file_location("_native", library)
    kernels.native = importlib.util.module_from_spec(spec)
    assert kernels.native.__file__ == library
    return pytest.main(["-q", "--capture=sys", *tests])


if __name__ == "__main__":
    sys.exit(
        run_tests(*sys.argv[1:]) if sys.argv[1:] else max(map(build_and_run, SANITIZERS), key=abs)
    )
