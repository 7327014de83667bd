"""The C extension compiles for other processors, and with the headers of other Pythons."""

import shutil
import sys

import pytest

from tests.kernels.payloads import needs_kernels
from tests.platforms.building import CROSS_COMPILER, build_extension
from tests.support.launch import run

pytestmark = needs_kernels

COUNT_REFERENCES = """
import sys, _native
def count():
    return sys.getrefcount(None), sys.getrefcount(False)
before = count()
for _ in range(100):
    _native.copy(bytearray(8), 0, bytes(8))
    _native.bind_zmq("missing.so")
print(all(abs(a - b) < 50 for a, b in zip(count(), before)))
"""


@pytest.mark.skipif(not shutil.which(CROSS_COMPILER), reason="see make test-compile")
def test_aarch64_has_no_warning(tmp_path):
    library = build_extension(CROSS_COMPILER, tmp_path)
    assert library.read_bytes()[18] == 183  # EM_AARCH64


def test_nothing_depends_on_the_headers_of_x86_or_of_one_python(tmp_path):
    (tmp_path / "mm_malloc.h").touch()  # through it, x86 alone gets <stdlib.h>
    macros = [
        f"#undef Py_RETURN_{name.upper()}\n#define Py_RETURN_{name.upper()} return Py_{name}\n"
        for name in ("None", "True", "False")  # as in Python 3.12
    ]
    (tmp_path / "Python.h").write_text("#include_next <Python.h>\n" + "".join(macros))
    build_extension("cc", tmp_path, "-O0")
    done = run([sys.executable, "-c", COUNT_REFERENCES], PYTHONPATH=str(tmp_path))
    assert (done.returncode, done.stdout) == (0, "True\n")
